// Schedules decide when all nodes average. A Schedule holds the configuration; a ScheduleState holds the
// state of a run, which is identical on all nodes.
#pragma once

#include <memory>
#include <optional>
#include <string_view>

#include "base/archive.h"
#include "base/registry.h"

namespace tacit {

enum class SyncAction : unsigned char {
  none,        // no global average; gossip if there is a topology
  gradients,   // all-reduce the gradients before the update
  parameters,  // average the parameters after the update, instead of gossip
  blocking,  // like `parameters`, but it and any in-flight round complete in this step regardless of `delay`
  exact,     // like `blocking`, but uncompressed, because the anchor may be far from the model
};

// The properties of a run that are known when a schedule starts.
struct Horizon {
  long steps = 0;            // length of the run
  long steps_per_epoch = 0;  // 0 if the task has no epochs
  int nodes = 1;
};

// Statistics from a global average, bitwise identical on all nodes.
struct AverageStats {
  long step;
  double loss;  // mean over nodes of the mean batch loss since the previous average (see `wants_last_loss`)
  // Mean of |x_i - mean x|^2 over the contributing nodes before averaging. NaN unless
  // `wants_consensus_distance`.
  double consensus_distance;
  double lr;                // current learning rate
  double previous_lr = lr;  // learning rate of the previous step, or 0 if there was none
  double compute_s = 0,
         wait_s = 0;         // per step, and total since the previous average; 0 unless `wants_times`
  long in_flight_steps = 0;  // 0 for a blocking average
};

// An upper bound on the consensus distance, the mean of |x_i - mean x|^2. It is reported one step late.
struct Drift {
  double bound;
};

// The reason for the current period, such as {"loss ratio", 0.31}.
struct Reason {
  std::string_view label;
  double value = 0;
};

// Every node runs its own copy, and all copies make the same decisions.
class ScheduleState {
 public:
  virtual ~ScheduleState() = default;
  // Returns the synchronization for `step`. Called once per step, in order.
  virtual SyncAction at(long step) = 0;
  virtual void on_average(const AverageStats& /*agreed*/) {}
  // Called at every step if the schedule `wants_drift`.
  virtual void on_drift(const Drift& /*drift*/) {}
  // Receives the fraction of an earlier `gradients` or `blocking` step spent on the network. Called in the
  // step whose round delivers the measurement, before `on_average`, if the schedule `wants_wait_fraction`.
  virtual void on_wait_fraction(long /*step*/, double /*wait_fraction*/) {}
  // Reports that optimizer states may now differ between ranks. Called between steps, on all ranks.
  virtual void optimizers_diverged() {}
  // Returns the current number of steps between global averages, for logging, or 0 if none will follow.
  [[nodiscard]] virtual long period() const = 0;
  // Returns how many steps an average started now stays in flight, given a nonzero `delay`.
  [[nodiscard]] virtual long in_flight_steps(long delay) const { return delay; }
  // Returns the reason for the most recent change of the period.
  [[nodiscard]] virtual Reason reason() const { return {"schedule", 0}; }
  virtual void serialize(Archive& /*archive*/) {}
};

class Schedule {
 public:
  virtual ~Schedule() = default;
  [[nodiscard]] virtual std::unique_ptr<ScheduleState> start(const Horizon& horizon) const = 0;
  // Returns whether the schedule ever averages parameters.
  [[nodiscard]] virtual bool averages_parameters() const { return true; }
  [[nodiscard]] virtual long min_period() const { return 1; }
  [[nodiscard]] virtual bool averages_gradients() const { return false; }
  [[nodiscard]] virtual bool wants_consensus_distance() const { return false; }
  [[nodiscard]] virtual bool wants_times() const { return false; }
  [[nodiscard]] virtual bool wants_wait_fraction() const { return false; }
  [[nodiscard]] virtual bool wants_drift() const { return false; }
  [[nodiscard]] virtual bool wants_loss() const { return false; }
  // Returns whether AverageStats::loss should cover only the last batch.
  [[nodiscard]] virtual bool wants_last_loss() const { return false; }
  // Returns whether decisions depend on measurements, in which case runs stacked into one vector would
  // interfere.
  [[nodiscard]] virtual bool is_adaptive() const { return wants_consensus_distance(); }
  // Returns whether the schedule depends on the length of the run, given the rest of `known`.
  [[nodiscard]] virtual bool depends_on_run_length(const Horizon& /*known*/) const { return false; }
};

// A schedule that eventually delegates to another one and inherits its requirements.
class ForwardingSchedule : public Schedule {
 public:
  [[nodiscard]] bool averages_parameters() const override { return then_->averages_parameters(); }
  [[nodiscard]] long min_period() const override { return then_->min_period(); }
  [[nodiscard]] bool averages_gradients() const override { return then_->averages_gradients(); }
  [[nodiscard]] bool wants_consensus_distance() const override { return then_->wants_consensus_distance(); }
  [[nodiscard]] bool wants_times() const override { return then_->wants_times(); }
  [[nodiscard]] bool wants_wait_fraction() const override { return then_->wants_wait_fraction(); }
  [[nodiscard]] bool wants_drift() const override { return then_->wants_drift(); }
  [[nodiscard]] bool wants_loss() const override { return then_->wants_loss(); }
  [[nodiscard]] bool wants_last_loss() const override { return then_->wants_last_loss(); }
  [[nodiscard]] bool is_adaptive() const override { return then_->is_adaptive(); }
  [[nodiscard]] bool depends_on_run_length(const Horizon& known) const override {
    return then_->depends_on_run_length(known);
  }

 protected:
  std::unique_ptr<Schedule> then_;
};

const Registry<Schedule>& schedules();

}  // namespace tacit
