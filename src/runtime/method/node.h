#pragma once

#include "method/agreement_round.h"
#include "method/averaging_round.h"
#include "method/delayed_round.h"
#include "method/drift_round.h"
#include "method/gradient_round.h"
#include "method/link_probe.h"
#include "method/lookahead_round.h"
#include "method/storage_rounds.h"

namespace tacit {

// One worker's side of a method: it sequences the rounds of each step. It owns no socket or clock.
//
// With a topology and a schedule, a step is Algorithm 1 of Chen et al. 2021 (Gossip-PGA). step_optimizer() is
// its local update, RoundSchedule::at() its test of the period, and open_blocking_round() its choice between
// the global average (AveragingRound) and gossip (GossipRound). Without a topology, it is local SGD.
//
// The caller computes gradient() at model() and then calls, in order:
//   open_gradients | close_gradients, begin_update, step_optimizer, end_update, open_round | close_round
// A step is divided into phases so that one thread can drive many nodes. If the matching *_must_wait()
// returns true, the next call needs data sent in the current phase and must be deferred to the next one.
class Node {
 public:
  Node(const NodeSettings& settings, Engine& engine);
  Node(const Node&) = delete;
  Node& operator=(const Node&) = delete;

  [[nodiscard]] const MethodConfig& method() const { return context_.method; }
  [[nodiscard]] Engine& engine() const { return context_.engine; }
  // Returns whether the parameters are only in a training script's tensors. If so, parameters() and model()
  // are empty, and chunks() gives access to them.
  [[nodiscard]] bool is_in_storage() const { return context_.config.in_storage; }
  // Returns whether the storage also holds the method's state. chunks() then refers to the shared model.
  [[nodiscard]] bool has_external_state() const { return context_.config.state_in_storage; }
  [[nodiscard]] Parameters& chunks() { return context_.parameters; }
  [[nodiscard]] Buffer parameters() const { return context_.buffers.x; }
  // Returns the model to train and evaluate: the parameters, divided by the mass under push-sum.
  Buffer model();
  [[nodiscard]] Buffer gradient() const { return context_.buffers.gradient; }
  // Returns the model that is identical on all nodes and stands for the run, or an empty buffer if that is
  // the average of their own models.
  [[nodiscard]] Buffer shared_model() const {
    return context_.method.looks_ahead && !context_.schedule.shared_model_is_stale()
               ? context_.buffers.shared_model
               : Buffer{};
  }
  // Returns the shared model if it must be bitwise identical on all nodes between steps, or else an empty
  // buffer.
  [[nodiscard]] Buffer identical_shared_model() const;
  // Copy parameters() from and to the ModelStorage, if the node has both.
  void fetch_model();
  void store_model();
  // Returns a buffer that may hold a copy of the script's current parameters until the next step, or an empty
  // one if the node has none to spare.
  [[nodiscard]] Buffer spare_buffer();
  // Returns the owners of all buffers that may outlive the node. Empty if the buffers belong to the engine.
  [[nodiscard]] std::vector<std::shared_ptr<std::byte>> memory() const {
    return context_.config.owns_memory ? context_.buffers.memory : std::vector<std::shared_ptr<std::byte>>{};
  }
  // Starts training at `step` with fresh state. The parameters must be initialized.
  void begin(long step = 0);

  // Returns whether gradient buckets can be sent during the backward pass.
  [[nodiscard]] bool overlaps_gradients() const { return gradients_.overlaps(); }
  // Reports that the gradient elements from `first` to the end are final, and sends complete buckets.
  void gradients_ready(long step, std::size_t first) { gradients_.send_ready(step, first); }
  void open_gradients(const Batch& batch);
  // Returns false if the codec or a link probe has sent another message; call it again in the next phase.
  bool close_gradients();
  // Prepares gradient() for the optimizer. Returns false if the optimizer must skip this step.
  bool begin_update();
  // Runs the method's inner optimizer, without clipping. A training script runs its own optimizer instead.
  void step_optimizer();
  // Reports that a script's optimizer has multiplied each tensor by 1 - lr() * decay in this step.
  void count_weight_decay(std::span<const double> decays) { context_.weight_decay.add_step(lr(), decays); }
  // Returns whether the rounds of this step read or write the parameters.
  [[nodiscard]] bool touches_model() const;
  // Follows every begin_update(). Throws RuntimeError if the parameters are no longer finite.
  void end_update();
  // Applies a delayed round that is due, then opens the parameter rounds of this step.
  void open_round();
  // Completes the blocking rounds of this step. Returns false if it must be called again in the next phase.
  bool close_round();
  // Ends a run: applies the round in flight and opens a pending average, which close_round() completes.
  void finish();

  void begin_phase() { ++context_.phase; }
  [[nodiscard]] bool gradients_must_wait() const { return probe_.must_wait() || gradients_.must_wait(); }
  [[nodiscard]] bool open_must_wait() const {
    return (delayed_.must_wait() && context_.rounds.applies_delayed) || drift_round_.must_wait() ||
           agreement_.must_wait();
  }
  [[nodiscard]] bool close_must_wait() const {
    return blocking_.sent_in(context_.phase) || voting_.status.sent_in(context_.phase);
  }
  [[nodiscard]] bool finish_must_wait() const {
    return delayed_.must_wait() || drift_round_.must_wait() || agreement_.must_wait();
  }

  // Votes to stop the run in all later rounds.
  void vote_stop() { context_.votes.stop = 1; }
  // Returns the votes of all nodes that were received in this step.
  [[nodiscard]] const Votes& vote_totals() const { return context_.vote_totals; }
  [[nodiscard]] long average_count() const { return context_.average_count; }
  [[nodiscard]] const PeriodStep& period_change() const { return context_.schedule.change(); }
  [[nodiscard]] long dropped_steps() const { return context_.dropped_steps; }
  [[nodiscard]] long back_offs() const { return context_.back_offs; }
  [[nodiscard]] double length_ratio() const { return lookahead_ ? lookahead_->length_ratio() : 1; }
  [[nodiscard]] Forecast forecast() { return context_.schedule.state().forecast(); }
  [[nodiscard]] MessagePlan message_plan() { return context_.schedule.state().message_plan(); }
  [[nodiscard]] long period() const { return context_.schedule.period(); }
  [[nodiscard]] double lr() const { return context_.lr(); }
  [[nodiscard]] double mass() const { return context_.mass; }

  // Reports that a training script continues from shared_model() instead of its own model.
  void clear_drift();

  // Checkpoints (node_state.cpp).

  // Saves or loads the full state between steps. Saving does not affect the results of the run.
  void serialize(Archive& archive);
  // Loads the parts of another recipe's state that `reusable` selects. Call it after begin().
  void load_reusable_state(Archive& archive, const ReusableState& reusable);
  // Loads the rank-independent state of a run with a different node count. Does not load the parameters.
  void load_shared_state(Archive& archive);

  // Membership changes (node_state.cpp).

  // What a blocking average of the whole update has been opened with.
  struct OpenAverage {
    StepRounds rounds;
    Batch batch;
    PeriodStats stats;
    bool update_rejected;
  };
  [[nodiscard]] std::optional<OpenAverage> open_average() const;
  // Opens one again that abort_rounds() has ended on all nodes. close_round() then ends its step.
  void reopen(const OpenAverage& average);
  // Aborts all open rounds. Returns true if a step had begun and counts as completed.
  bool abort_rounds();
  // Returns the buffers that the node's successor inherits, without a copy if possible. The node must not be
  // used afterwards.
  [[nodiscard]] DetachedBuffers detach_buffers();
  // Continues from a predecessor's buffers. They stay unchanged until finish_resync(), so that another
  // successor can start from them if the resynchronization fails.
  void inherit_buffers(const DetachedBuffers& inherited);
  // Serialize the scalars that the successor inherits: those that differ between nodes, and those that are
  // identical on all nodes with the same global_rounds().
  void serialize_local(Archive& archive);
  void serialize_common(Archive& archive);
  [[nodiscard]] long global_rounds() const { return context_.global_rounds; }
  // Returns the buffers that the members average to resynchronize.
  [[nodiscard]] std::vector<Buffer> resync_buffers();
  // Stores the averaged buffers. `rounds` is the largest global_rounds() of any member.
  void finish_resync(long rounds);
  void stop_averaging_gradients() { context_.schedule.state().stop_averaging_gradients(); }

 private:
  void begin_step();
  [[nodiscard]] bool averages_exactly() const;
  [[nodiscard]] GlobalAverage& blocking_average();
  [[nodiscard]] GlobalAverage& delayed_average();
  void scale_stored_update(double factor);
  [[nodiscard]] Buffer fetch_buffer() const;
  void adopt_fetched();
  void read_stored_model(Buffer to) const;
  [[nodiscard]] double squared_distance(Chunk range, Buffer from);
  void check_stored_update();
  void check_fetched_update();
  void require_finite(Chunk range);
  void open_blocking_round();
  [[nodiscard]] bool is_resynchronized(BufferKind kind) const;

  NodeContext context_;
  GossipRound gossip_;
  GradientRound gradients_;
  AverageScalars scalars_;
  AveragingRound averaging_;
  StorageAverage storage_average_;
  std::optional<LookaheadRound> lookahead_;
  DelayedRound delayed_;
  DriftRound drift_round_;
  LinkProbe probe_;
  AgreementRound agreement_;
  ScalarRound voting_;    // for methods without a global round to piggyback votes on
  RoundStatus blocking_;  // of a gossip or averaging round that completes within its step
  GlobalAverage* blocking_average_ = nullptr;
  PeriodStats sent_stats_;           // with that round
  std::vector<double> step_decays_;  // see InnerStep::weight_decays
  DetachedBuffer resync_model_;      // the copy of the parameters that is being averaged
  bool in_step_ = false;
  bool must_store_model_ = false;  // the model was fetched from its storage for this step's rounds
  double waited_before_s_ = 0;     // the engine's total wait time when this step began
};

}  // namespace tacit
