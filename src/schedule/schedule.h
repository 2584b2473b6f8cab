// Schedules decide when all nodes average. A Schedule holds the configuration; a ScheduleState holds the
// state of a run, which is identical on all nodes.
#pragma once

#include <memory>
#include <optional>
#include <string_view>

#include "base/archive.h"
#include "base/shelf.h"

namespace tacit {

enum class Due : unsigned char {
  nothing,     // no global average; gossip if there is a topology
  gradients,   // all-reduce the gradients before the update
  everything,  // average the parameters after the update, instead of gossip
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
struct Agreed {
  long step;
  double loss;    // mean over nodes of the mean batch loss since the previous average (see `wants_last_loss`)
  // Mean of |x_i - mean x|^2 over the contributing nodes before averaging. NaN unless
  // `wants_consensus_distance`.
  double spread;
  double rate;    // current learning rate
  double rate_before = rate;  // learning rate of the previous step, or 0 if there was none
  double computed_s = 0,
         waited_s = 0;  // per step, and total since the previous average; 0 unless `wants_times`
  long flown = 0;       // 0 for a blocking average
};

// An upper bound on the consensus distance, the mean of |x_i - mean x|^2. It is reported one step late.
struct Drift {
  double bound;
};

// The reason for the current period, such as {"loss ratio", 0.31}.
struct Reason {
  std::string_view what;
  double value = 0;
};

// Every node runs its own copy, and all copies make the same decisions.
class ScheduleState {
 public:
  virtual ~ScheduleState() = default;
  // Returns the synchronization for `step`. Called once per step, in order.
  virtual Due at(long step) = 0;
  virtual void learn(const Agreed& /*agreed*/) {}
  // Called at every step if the schedule `wants_drift`.
  virtual void hear(const Drift& /*drift*/) {}
  // Receives the fraction of an earlier `gradients` or `blocking` step spent on the network. Called in the
  // step whose round delivers the measurement, before `on_average`, if the schedule `wants_wait_fraction`.
  virtual void observe(long /*step*/, double /*wait_share*/) {}
  // Reports that optimizer states may now differ between ranks. Called between steps, on all ranks.
  virtual void optimizers_diverged() {}
  // Returns the current number of steps between global averages, for logging, or 0 if none will follow.
  [[nodiscard]] virtual long period() const = 0;
  // Returns how many steps an average started now stays in flight, given a nonzero `delay`.
  [[nodiscard]] virtual long flight(long lag) const { return lag; }
  // Returns the reason for the most recent change of the period.
  [[nodiscard]] virtual Reason reason() const { return {"schedule", 0}; }
  virtual void carry(Archive& /*archive*/) {}
};

class Schedule {
 public:
  virtual ~Schedule() = default;
  [[nodiscard]] virtual std::unique_ptr<ScheduleState> start(const Horizon& horizon) const = 0;
  // Returns whether the schedule ever averages parameters.
  [[nodiscard]] virtual bool averages() const { return true; }
  [[nodiscard]] virtual long shortest() const { return 1; }
  [[nodiscard]] virtual bool averages_gradients() const { return false; }
  [[nodiscard]] virtual bool wants_spread() const { return false; }
  [[nodiscard]] virtual bool wants_times() const { return false; }
  [[nodiscard]] virtual bool wants_wait_share() const { return false; }
  [[nodiscard]] virtual bool watches_drift() const { return false; }
  [[nodiscard]] virtual bool wants_loss() const { return false; }
  // Returns whether AverageStats::loss should cover only the last batch.
  [[nodiscard]] virtual bool wants_last_loss() const { return false; }
  // Returns whether decisions depend on measurements, in which case runs stacked into one vector would
  // interfere.
  [[nodiscard]] virtual bool adapts() const { return wants_spread(); }
  // Returns whether the schedule depends on the length of the run, given the rest of `known`.
  [[nodiscard]] virtual bool follows_length(const Horizon& /*known*/) const { return false; }
};

// A schedule that eventually delegates to another one and inherits its requirements.
class ForwardingSchedule : public Schedule {
 public:
  [[nodiscard]] bool averages() const override { return then_->averages(); }
  [[nodiscard]] long shortest() const override { return then_->shortest(); }
  [[nodiscard]] bool averages_gradients() const override { return then_->averages_gradients(); }
  [[nodiscard]] bool wants_spread() const override { return then_->wants_spread(); }
  [[nodiscard]] bool wants_times() const override { return then_->wants_times(); }
  [[nodiscard]] bool wants_wait_share() const override { return then_->wants_wait_share(); }
  [[nodiscard]] bool watches_drift() const override { return then_->watches_drift(); }
  [[nodiscard]] bool wants_loss() const override { return then_->wants_loss(); }
  [[nodiscard]] bool wants_last_loss() const override { return then_->wants_last_loss(); }
  [[nodiscard]] bool adapts() const override { return then_->adapts(); }
  [[nodiscard]] bool follows_length(const Horizon& known) const override {
    return then_->follows_length(known);
  }

 protected:
  std::unique_ptr<Schedule> then_;
};

const Shelf<Schedule>& schedules();

}  // namespace tacit
