// When all nodes average. Settings are a Schedule; its state in a run, the same on every node, is a
// ScheduleState.
#pragma once

#include <memory>
#include <optional>
#include <string_view>

#include "base/archive.h"
#include "base/shelf.h"

namespace tacit {

enum class Due : unsigned char {
  nothing,     // gossip, if there is a topology
  gradients,   // gradients are averaged over everyone before the update
  everything,  // parameters are averaged over everyone after the update; replaces that step's gossip
  blocking,  // like `everything`, but completes in this step whatever `lag` is, and so does a round in flight
  exact,     // like `blocking`, but uncompressed: the anchor may be far from the model
};

// What a schedule may know when it starts.
struct Horizon {
  long steps = 0;            // of the whole run
  long steps_per_epoch = 0;  // 0: the task has no epochs
  int nodes = 1;
};

// What all nodes learnt from a global average: bitwise the same everywhere.
struct Agreed {
  long step;
  double loss;    // mean over nodes of the mean batch loss since the last average (or `wants_last_loss`)
  double spread;  // mean of |x_i - mean x|^2 before it, over who weighs in it; NaN unless `wants_spread`
  double rate;    // learning rate in force
  double rate_before = rate;  // in the step before; 0 where there was none
  double computed_s = 0,
         waited_s = 0;  // of a step, and in all since the last average; 0 unless `wants_times`
  long flown = 0;       // steps that the average was in flight; 0: all waited for it
};

// How far models have parted by now: never less than the mean of |x_i - mean x|^2. Heard a step late.
struct Drift {
  double bound;
};

// Why a period is what it is: "loss ratio", 0.31.
struct Reason {
  std::string_view what;
  double value = 0;
};

// Every node runs its own copy and comes to the same answers.
class ScheduleState {
 public:
  virtual ~ScheduleState() = default;
  // Called once a step, in order.
  virtual Due at(long step) = 0;
  virtual void learn(const Agreed& /*agreed*/) {}
  // In every step, where it `watches_drift`.
  virtual void hear(const Drift& /*drift*/) {}
  // Receives the share of an earlier `gradients` or `blocking` step that the network cost. Called in the step
  // whose round delivers the measurement, before `learn`, if the schedule `wants_wait_share`.
  virtual void observe(long /*step*/, double /*wait_share*/) {}
  // Reports that optimizer states may now differ between ranks. Called between steps, on all ranks.
  virtual void optimizers_diverged() {}
  // The present distance between global averages, for samples; 0: none to come.
  [[nodiscard]] virtual long period() const = 0;
  // Steps that an average which leaves now stays in flight, where `lag` is not 0.
  [[nodiscard]] virtual long flight(long lag) const { return lag; }
  // Of the last decision to change it.
  [[nodiscard]] virtual Reason reason() const { return {"schedule", 0}; }
  virtual void carry(Archive& /*archive*/) {}
};

class Schedule {
 public:
  virtual ~Schedule() = default;
  [[nodiscard]] virtual std::unique_ptr<ScheduleState> start(const Horizon& horizon) const = 0;
  // Whether it ever answers `everything`, and the shortest period it may choose.
  [[nodiscard]] virtual bool averages() const { return true; }
  [[nodiscard]] virtual long shortest() const { return 1; }
  [[nodiscard]] virtual bool averages_gradients() const { return false; }
  [[nodiscard]] virtual bool wants_spread() const { return false; }
  [[nodiscard]] virtual bool wants_times() const { return false; }
  [[nodiscard]] virtual bool wants_wait_share() const { return false; }
  [[nodiscard]] virtual bool watches_drift() const { return false; }
  [[nodiscard]] virtual bool wants_loss() const { return false; }
  // Whether Agreed::loss is to be that of the last batch alone.
  [[nodiscard]] virtual bool wants_last_loss() const { return false; }
  // Whether what happens in a run decides, so that runs stacked into one vector would disturb each other.
  [[nodiscard]] virtual bool adapts() const { return wants_spread(); }
  // Whether it makes something of how many steps the run has, beyond what `known` tells.
  [[nodiscard]] virtual bool follows_length(const Horizon& /*known*/) const { return false; }
};

// Goes over to another schedule sooner or later, and promises what that does.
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
