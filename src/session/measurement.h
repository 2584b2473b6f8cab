// Measures the state of a run in three phases, after which all nodes hold the same log record.
#pragma once

#include <span>
#include <utility>
#include <vector>

#include "session/local_task.h"
#include "session/run_config.h"

namespace tacit {

// Convert running statistics (means, then variances) to and from a form that can be averaged. The pooled
// variance includes the spread of the nodes' means, so mean squares are averaged instead of variances.
void to_mean_squares(Vec statistics);
void to_variances(Vec statistics);

// Collects one node's rank stats and encodes them as scalars that can be summed over nodes.
class Ledger {
 public:
  static constexpr int most_listed = 256;

  Ledger(int rank, int nodes) : rank_(rank), nodes_(nodes) {}

  void computed(double seconds) { mine_.computed_s += seconds; }
  void mixed(double seconds) { mine_.mixed_s += seconds; }
  void step_took(double seconds);
  [[nodiscard]] std::size_t scalars() const;
  // Writes the stats since the last call to `scalars`, which must be zero.
  void write(const Traffic& so_far, std::span<double> scalars);
  // Decodes the sum of all nodes' scalars.
  [[nodiscard]] Spent read(long step, std::span<const double> scalars) const;

 private:
  int rank_, nodes_;
  Spent::Node mine_;  // only the times are used
  Spent steps_;
  Traffic before_;
};

class Measurement {
 public:
  // `task` is null for a training script. `model_buffers` are this node's own.
  Measurement(const RunConfig& run, Node& node, Engine& engine, const LocalTask* task, Vec model_buffers);

  // Adds a batch's loss to the next log record.
  void add_loss(double loss);
  // Add the time spent on gradients and in the method.
  void add_computed(double seconds);
  void add_mixed(double seconds);
  void step_took(double seconds) { ledger_.step_took(seconds); }

  // The result of writing a checkpoint, for one node or summed over all.
  struct Saved {
    double failures = 0;  // nodes that failed
    double ranks = 0;     // the sum of their ranks
    double hosts = 0;     // nodes that write their host's shared files
  };

  // The phases, in order. Each waits for the round that the previous one has posted.
  void open(long step);
  void receive();  // waits for the averaged model
  struct Wish {
    bool sample = true;  // if false, the losses so far are kept for the next record
    bool evaluate = true;
    bool stop = false;
    Saved saved = {};
  };
  void score(const Wish& wish);
  Sample close();

  // Sums scalars over all ranks and blocks until that is done. Must not be called during a measurement.
  void sum(long step, std::span<double> scalars);

  // Return the averaged model and its buffers, valid from `receive` until the next `open`.
  [[nodiscard]] ConstVec average() { return on_host(ops_, average_, staged_); }
  [[nodiscard]] ConstVec carried() const { return carried_; }

  // Returns the rank stats since the previous measurement. Valid until the next `open`.
  [[nodiscard]] Spent spent() const;

  // Copy running statistics from a training script's storage to this node's buffers, and back.
  void fetch_carried();
  void return_carried();

  // Return the number of stop votes and the checkpoint result of the last measurement.
  [[nodiscard]] double stop_wanted() const;
  [[nodiscard]] Saved saved() const;
  // Returns each node's squared distance from the average if the method keeps all models equal, else nothing.
  [[nodiscard]] std::span<const double> distances() const;
  void carry(Archive& archive);
  void carry_time(Archive& archive);  // only the elapsed time

 private:
  [[nodiscard]] Traffic total_traffic() const;
  [[nodiscard]] std::span<double> ledger_scalars() { return std::span(scalars_).last(ledger_.scalars()); }
  void give_moments();
  void take_moments();
  void add_score();
  void add_errors(Buffer model);
  void read_errors(Sample& sample) const;
  void read_times(Sample& sample);

  const RunConfig& run_;
  Node& node_;
  Engine& engine_;
  const Ops& ops_;
  const LocalTask* const task_;
  const Vec model_buffers_;
  const std::size_t means_;     // number of running means
  const std::size_t equals_;    // nodes that must hold the same model, or 0
  std::size_t copies_ = 0;      // task copies with a known optimum
  Buffer average_;              // of the parameters
  Buffer moments_;              // running means and mean squares
  std::vector<float> carried_;  // of the averaged model
  Buffer target_;               // the optimum, if known
  std::vector<float> staged_;   // host copy of a device buffer
  std::vector<double> scalars_;
  Ledger ledger_;

  Request request_;
  long step_ = 0;
  long name_ = -1;  // tag of the last round; strictly increasing
  double time_s_ = 0;
  double loss_sum_ = 0, loss_count_ = 0;
  double computed_s_ = 0, mixed_s_ = 0;
  Sample before_;
  double train_loss_ = unknown;
  Traffic earlier_;  // of earlier generations and resumed runs
  double earlier_s_ = 0;
};

}  // namespace tacit
