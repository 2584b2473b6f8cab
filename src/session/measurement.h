// Looks at the state of a run: three phases, after which every node holds the same sample.
#pragma once

#include <span>
#include <utility>
#include <vector>

#include "session/local_task.h"
#include "session/run_config.h"

namespace tacit {

// Running statistics, means and then as many variances, as they can be averaged. Variances do not average:
// what the nodes' means differ by is part of the whole's variance. Mean squares do.
void to_mean_squares(Vec statistics);
void to_variances(Vec statistics);

// What one node says of itself with a sample, as scalars of which all add up.
class Ledger {
 public:
  static constexpr int most_listed = 256;

  Ledger(int rank, int nodes) : rank_(rank), nodes_(nodes) {}

  void computed(double seconds) { mine_.computed_s += seconds; }
  void mixed(double seconds) { mine_.mixed_s += seconds; }
  void step_took(double seconds);
  [[nodiscard]] std::size_t scalars() const;
  // Says what has come since the last time. The scalars are zero.
  void write(const Traffic& so_far, std::span<double> scalars);
  // What all have said.
  [[nodiscard]] Spent read(long step, std::span<const double> scalars) const;

 private:
  int rank_, nodes_;
  Spent::Node mine_;  // its times
  Spent steps_;
  Traffic before_;
};

class Measurement {
 public:
  // `task` is null for a training script. `model_buffers` are this node's own.
  Measurement(const RunConfig& run, Node& node, Engine& engine, const LocalTask* task, Vec model_buffers);

  // The loss of a batch, for the sample to come.
  void add_loss(double loss);
  // Seconds that went into gradients and into the method.
  void add_computed(double seconds);
  void add_mixed(double seconds);
  void step_took(double seconds) { ledger_.step_took(seconds); }

  // How a checkpoint was written: by this node, then by all.
  struct Saved {
    double failures = 0;  // nodes that could not
    double ranks = 0;     // the sum of theirs
    double hosts = 0;     // that keep what each needs once
  };

  // The phases: what one posts, the next waits for.
  void open(long step);
  void receive();  // the average, before it is scored
  struct Wish {
    bool sample = true;  // else the losses so far are left for the next one
    bool evaluate = true;
    bool stop = false;
    Saved saved = {};
  };
  void score(const Wish& wish);
  Sample close();

  // Sums scalars over all ranks and blocks until that is done. Must not be called during a measurement.
  void sum(long step, std::span<double> scalars);

  // The average model and what it carries, from `receive` on until the next `open`.
  [[nodiscard]] ConstVec average() { return on_host(ops_, average_, staged_); }
  [[nodiscard]] ConstVec carried() const { return carried_; }

  // What all nodes have spent since the last measurement; until the next `open`.
  [[nodiscard]] Spent spent() const;

  // Running statistics that live elsewhere, into what this node carries, and back.
  void fetch_carried();
  void return_carried();

  // How many nodes wanted to stop at the last measurement, and how saving went.
  [[nodiscard]] double stop_wanted() const;
  [[nodiscard]] Saved saved() const;
  // How far each node was from the average, where the method keeps all models equal; else none.
  [[nodiscard]] std::span<const double> distances() const;
  void carry(Archive& archive);
  void carry_time(Archive& archive);  // since the run began, which is among that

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
  const std::size_t means_;     // running ones, and as many variances
  const std::size_t equals_;    // nodes that must hold the same model
  std::size_t copies_ = 0;      // of which the optimum is known
  Buffer average_;              // of all parameters
  Buffer moments_;              // of running statistics: means and mean squares
  std::vector<float> carried_;  // by the average model
  Buffer target_;               // the optimum, where the task knows it
  std::vector<float> staged_;   // where the host cannot look into buffers
  std::vector<double> scalars_;
  Ledger ledger_;

  Request request_;
  long step_ = 0;
  long name_ = -1;  // of the last measurement; grows
  double time_s_ = 0;
  double loss_sum_ = 0, loss_count_ = 0;
  double computed_s_ = 0, mixed_s_ = 0;
  Sample before_;
  double train_loss_ = unknown;
  Traffic earlier_;  // of the runs that this one goes on from
  double earlier_s_ = 0;
};

}  // namespace tacit
