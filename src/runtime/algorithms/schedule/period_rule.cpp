#include "algorithms/schedule/period_rule.h"

#include <cmath>
#include <limits>
#include <utility>

namespace tacit::schedule {
namespace {

// Keeps a rule's names apart from those of the node.
class PrefixedState final : public extension::State {
 public:
  explicit PrefixedState(State& base) : base_(base) {}

  void scalar(std::string_view name, double& value) override { base_.scalar(prefixed(name), value); }
  void scalar(std::string_view name, std::int64_t& value) override { base_.scalar(prefixed(name), value); }

 private:
  static std::string prefixed(std::string_view name) { return fmt::format("rule.{}", name); }

  State& base_;
};

// Validates a user's rule, and hides the inputs that it has not asked for, which may be meaningless.
class CheckedRule final : public PeriodRule {
 public:
  CheckedRule(std::string name, std::unique_ptr<PeriodRule> rule)
      : name_(std::move(name)),
        rule_(std::move(rule)),
        needs_(call_extension(name_, [this] { return rule_->needs(); })) {}

  Needs needs() const override { return needs_; }

  long start(const Run& run) override {
    Run visible = run;
    if (!needs_.run_length) visible.steps = 0;
    const long period = call_extension(name_, [&] { return rule_->start(visible); });
    if (period < 1) fail("{}: start() must return a period of at least 1, got {}", name_, period);
    return period;
  }

  long synchronous_steps() const override {
    return call_extension(name_, [this] { return rule_->synchronous_steps(); });
  }

  Decision next(const Average& average) override {
    constexpr double hidden = std::numeric_limits<double>::quiet_NaN(), max_period = 1e15;
    Average visible = average;
    if (!needs_.loss) visible.loss = hidden;
    if (!needs_.consensus_distance) visible.consensus_distance = hidden;
    if (!needs_.times) visible.compute_s = hidden;
    if (!needs_.times) visible.wait_s = hidden;
    const Decision decision = call_extension(name_, [&] { return rule_->next(visible); });
    if (decision.period > 0 && decision.period <= max_period) return decision;
    fail("{}: next() must return a positive period of at most {}, but has returned {} after step {}{}", name_,
         max_period, decision.period, average.step,
         std::isnan(decision.period) ? ". Statistics are NaN unless the rule lists them in its needs" : "");
  }

  void serialize(extension::State& state) override {
    PrefixedState prefixed(state);
    call_extension(name_, [&] { rule_->serialize(prefixed); });
  }

 private:
  const std::string name_;
  const std::unique_ptr<PeriodRule> rule_;
  const Needs needs_;
};

// Each object reads the arguments again, from a copy of them.
RuleFactory load_compiled_rule(Args& args) {
  const auto create = [](Args& own) {
    return make_extension(own, &extension::Factory::period_rule, "period rule");
  };
  RuleFactory factory = [create, unread = args] {
    Args own = unread;
    return create(own);
  };
  create(args);
  return factory;
}

}  // namespace

RuleState::RuleState(const Horizon& horizon, std::unique_ptr<PeriodRule> rule, long min_period)
    : rule_(std::move(rule)),
      steps_(horizon.steps),
      min_period_(min_period),
      first_period_(rule_->start({horizon.steps, horizon.steps_per_epoch, horizon.nodes})),
      synchronous_steps_(rule_->synchronous_steps()) {
  if (synchronous_steps_ > 0) set_period(1, {"first epoch", 0});
}

SyncAction RuleState::at(long step) {
  if (step > 0 && step == synchronous_steps_) set_period(first_period_, {"end of first epoch", 0});
  const long remaining = steps_ - (step + 1);  // negative if the length of the run is unknown
  const bool is_near_end = remaining > 0 && remaining < min_period_;
  const bool is_due = remaining == 0 || (step - last_average_step_ >= period_ && !is_near_end);
  return is_due ? begin_period(step) : SyncAction::none;
}

// The rule sees the step at which the average was due, even if it has completed later.
void RuleState::on_average(const AverageStats& stats) {
  if (last_average_step_ < synchronous_steps_ && synchronous_steps_ > 0) return;
  const PeriodRule::Decision decision = rule_->next({.step = last_average_step_,
                                                     .period = period_,
                                                     .loss = stats.loss,
                                                     .consensus_distance = stats.consensus_distance,
                                                     .lr = stats.lr,
                                                     .previous_lr = stats.previous_lr,
                                                     .compute_s = stats.compute_s,
                                                     .wait_s = stats.wait_s,
                                                     .in_flight_steps = stats.in_flight_steps});
  set_period(static_cast<long>(std::ceil(decision.period)), {decision.reason, decision.value});
}

void RuleState::serialize(Archive& archive) {
  archive.scalar("period", period_);
  archive.scalar("last_average_step", last_average_step_);
  rule_->serialize(archive);
}

SyncAction RuleState::begin_period(long step) {
  last_average_step_ = step;
  return SyncAction::parameters;
}

void RuleState::set_period(long period, Reason reason) {
  if (period != period_) reason_ = reason;
  period_ = period;
}

std::unique_ptr<ScheduleConfig> make_extension_rule(Args& args) {
  const std::string& name = args.owner();
  const RuleFactory make_rule = name.ends_with(".py") ? load_python_rule(args) : load_compiled_rule(args);
  auto schedule = make_rule_schedule([=] { return std::make_unique<CheckedRule>(name, make_rule()); });
  schedule->is_extension = true;
  return schedule;
}

}  // namespace tacit::schedule
