// Turns a period rule, built in or defined by a user, into a schedule.
#pragma once

#include <functional>
#include <memory>

#include "algorithms/schedule/schedule.h"
#include "tacit/extension.h"

namespace tacit::schedule {

using extension::PeriodRule;
using RuleFactory = std::function<std::unique_ptr<PeriodRule>()>;

// Requests an average once a period has passed since the previous one was due, and on the last step of the
// run. The rule chooses the periods.
class RuleState : public ScheduleState {
 public:
  // No average is due in the last `min_period` - 1 steps before the final one.
  RuleState(const Horizon& horizon, std::unique_ptr<PeriodRule> rule, long min_period);

  SyncAction at(long step) override;
  void on_average(const AverageStats& stats) final;
  [[nodiscard]] long period() const final { return period_; }
  [[nodiscard]] Reason reason() const final { return reason_; }
  void serialize(Archive& archive) override;

 protected:
  [[nodiscard]] const PeriodRule& rule() const { return *rule_; }
  SyncAction begin_period(long step);

 private:
  void set_period(long period, Reason reason);

  const std::unique_ptr<PeriodRule> rule_;
  const long steps_, min_period_, first_period_, synchronous_steps_;
  long period_ = first_period_;
  long last_average_step_ = -1;
  Reason reason_{"schedule", 0};
};

// Returns a schedule in which each node has a `State` with its own rule.
template <class State = RuleState>
std::unique_ptr<ScheduleConfig> make_rule_schedule(const RuleFactory& make_rule, long min_period = 1) {
  const PeriodRule::Needs needs = make_rule()->needs();
  return std::make_unique<ScheduleConfig>(
      ScheduleConfig{.min_period = min_period,
                     .is_adaptive = needs.loss || needs.consensus_distance || needs.times,
                     .wants_consensus_distance = needs.consensus_distance,
                     .wants_times = needs.times,
                     .wants_loss = needs.loss,
                     .needs_run_length = needs.run_length,
                     .start = [=](const Horizon& horizon) {
                       return std::make_unique<State>(horizon, make_rule(), min_period);
                     }});
}

// Returns the schedule of a user's rule, whose decisions it validates.
std::unique_ptr<ScheduleConfig> make_extension_rule(Args& args);

// Reads the arguments of the class `Rule` in the Python file that `args` belong to (python_rule.cpp).
RuleFactory load_python_rule(Args& args);

}  // namespace tacit::schedule
