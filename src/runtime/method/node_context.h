// The configuration and state that the rounds of one node share.
#pragma once

#include <optional>

#include "method/parameters.h"
#include "method/round.h"
#include "method/round_schedule.h"
#include "method/weight_decay.h"

namespace tacit {

// The measurements that a node accumulates between global averages. The next average sends them.
struct PeriodStats {
  long long samples = 0;
  double loss_sum = 0, loss_count = 0;
  double computed_s = 0, timed_steps = 0, waited_s = 0;
  double lr_sum = 0;
};

// Returns an operation of the storage whose other fields are zero.
tacit_operation make_operation(tacit_operation_kind kind, tacit_role role, double weight = 0);

struct NodeContext {
  NodeContext(const NodeSettings& settings, Engine& node_engine);

  [[nodiscard]] double lr() const { return method.lr(batch.step, horizon); }
  // The outer optimizer may divide by the inner learning rate, so a vanishing one is clamped.
  [[nodiscard]] double clamped_lr(long step) const;
  // Returns whether a batch is submitted again if a membership change has interrupted its gradients. A
  // script's still has them, but only if no other node is ahead.
  [[nodiscard]] bool repeats_batches() const { return storage == nullptr || engine.changes_in_lockstep(); }
  [[nodiscard]] Group all_nodes() const { return {0, 1, engine.size()}; }
  // Returns the random keys of a compressor, which differ for every step, channel and node.
  [[nodiscard]] StepKeys keys(Channel channel, long step) const;
  void for_each_buffer(const BufferVisitor& visit) { visit_buffers(method, config, buffers, visit); }
  // Steps the outer optimizer on one chunk. The new model replaces both the shared model and `average`.
  void step_outer(Chunk chunk, Buffer average, Buffer sent = {}) const;
  // Returns whether an update that started from `before` may be sent, and sets `update_rejected`. Unless the
  // storage checks updates, throws RuntimeError if the norm is not finite.
  bool accepts_update(double squared_norm, Buffer before);
  bool accepts_update(const UpdateNorm& norm);
  // Runs an operation of the storage, and returns it with its results.
  tacit_operation run_in_storage(tacit_operation operation);
  void reset_inner_state();
  void clear_residuals() const;
  // Resets the public copies of CHOCO-SGD to a model that all nodes hold.
  void reset_public_copies(Chunk chunk, Buffer model) const;
  // Reports the all-reduced sum of `wait_term` to the schedule.
  void observe_wait_fraction(double sum_of_terms);
  [[noreturn]] void fail_not_finite(std::string_view subject) const;

  const MethodConfig& method;
  const Layout& layout;
  const Horizon horizon;
  Engine& engine;
  ModelStorage* const storage;  // null unless a training script owns the model
  const double batch_size;      // a step's weight in averages
  const BufferConfig config;
  const std::vector<Fragment> fragments;
  NodeBuffers buffers;
  Parameters parameters;
  RoundSchedule schedule;
  WeightDecay weight_decay;  // since the last average, like `stats`

  Batch batch;                   // of the current step
  StepRounds rounds;             // of the current step
  Votes votes, vote_totals;      // this node's votes; the sums received in the current step
  bool update_rejected = false;  // the storage discarded the current step's update
  PeriodStats stats;
  long phase = 0;
  long average_count = 0;     // completed averages of the whole model
  long dropped_steps = 0;     // steps skipped because a gradient was not finite
  long inner_start_step = 0;  // the step at which the inner optimizer's state was last reset
  long global_rounds = 0;     // completed rounds that involved all nodes
  long back_offs = 0;         // of UpdateScale, since this node started
  double mass = 1;            // push-sum weight
  double peak_lr = 0;         // the highest learning rate so far
  double wait_term = 0;       // minimum_term() of the last synchronous step's wait fraction, until it is sent
};

}  // namespace tacit
