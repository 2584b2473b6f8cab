// The `auto` schedule. It measures the link and the cost of rounds, and follows the plan of RoundPlanner.
//
// Local steps make optimizer states differ between ranks, after which equal gradients no longer give equal
// models. If the link becomes fast again, the schedule therefore averages updates after every step instead.
#include <algorithm>
#include <cmath>
#include <fstream>
#include <limits>
#include <map>
#include <nlohmann/json.hpp>
#include <optional>
#include <utility>

#include "algorithms/schedule/adaptive.h"
#include "algorithms/schedule/link_estimate.h"
#include "algorithms/schedule/round_planner.h"
#include "base/error.h"

namespace tacit::schedule {
namespace {

constexpr double max_step_growth = 1.02;  // per round, so that a series of slow steps is ignored
// Synchronous training may seem this much slower, because a run cannot return to it.
constexpr double synchronous_margin = 1.05;
constexpr double typical_codec_s = 1.3e-9;  // per element, on a CPU core; a probe does not measure it
constexpr double initial_bits = 0.07;       // until a step without start-up work has been timed
constexpr double update_fraction = 0.98;    // of the bytes sent; see RowWeights for the rest

using Replay = std::map<long, RoundPlan>;  // by first step

// The kinds of plan that a run excludes.
struct Restrictions {
  bool is_blocking;  // all nodes begin each step with the shared model
  bool may_average_gradients;
};

class AutoState final : public ScheduleState {
 public:
  AutoState(const Horizon& horizon, const PlanLimits& limits, Restrictions restrictions, Replay replay)
      : limits_(limits),
        is_blocking_(restrictions.is_blocking),
        replay_(std::move(replay)),
        nodes_(horizon.nodes),
        first_step_(horizon.first_step),
        wants_probe_(nodes_ > 1 && replay_.empty()),
        may_average_gradients_(restrictions.may_average_gradients) {
    limits_.nodes = nodes_;
    if (is_blocking_) limits_.max_period = 1;
  }

  SyncAction at(long step) override {
    if (const auto next = replay_.upper_bound(first_step_ + step); next != replay_.begin())
      plan_ = std::prev(next)->second;
    if (is_blocking_) plan_ = {1, {plan_.message.bits, false, plan_.message.scatters}};  // of a replay
    if (is_synchronous()) return SyncAction::gradients;
    if (step < next_round_) return SyncAction::none;
    next_round_ = step + period();
    return message_plan().overlaps ? SyncAction::parameters : SyncAction::blocking;
  }

  bool wants_probe() const override { return wants_probe_ && nodes_ > 1; }
  void on_probe(const LinkStats& link) override {
    wants_probe_ = false;
    link_ = link;
    link_.overlaps = link.overlaps && !is_blocking_;
    estimate_ = LinkEstimate(link.s_per_byte);
    step_s_.fill(link.step_s);
    LinkStats on_cpu = link_;
    on_cpu.codec_s = typical_codec_s * link.elements;
    const RoundPlanner cautious(limits_, on_cpu);
    tolerated_wait_ = synchronous_margin * cautious.slowdown(cautious.best()) - 1;
    adopt(may_average_gradients_ && planner().slowdown({}) - 1 <= tolerated_wait_ ? RoundPlan{}
                                                                                  : planner().best());
    if (link.is_first_step)
      plan_.message.bits = std::min(plan_.message.bits, std::max(initial_bits, planner().smallest_bits()));
  }

  // Gives up synchronous training once the waits above the tolerated one add up. One stall does not suffice.
  void on_wait_fraction(double wait_fraction) override {
    constexpr double max_per_step = 4, limit = 9;  // in steps of computation
    const double excess =
        std::min(wait_fraction / std::max(1 - wait_fraction, 0.0), max_per_step) - tolerated_wait_;
    excess_wait_ = std::max(0.0, excess_wait_ + excess);
    if (excess_wait_ > limit) stop_averaging_gradients();
  }
  void stop_averaging_gradients() override {
    may_average_gradients_ = false;
    wants_probe_ = wants_probe_ || (is_synchronous() && nodes_ > 1 && replay_.empty());
  }

  // Other delays only add to the measured times, so estimates use the minimum over recent rounds.
  void on_average(const AverageStats& stats) override {
    const RoundTimes& times = stats.times;
    if (nodes_ == 1 || times.bytes == 0 || !(times.step_s > 0) || !replay_.empty()) return;
    // A late node receives at once, and may stop waiting before its own message is confirmed. Its
    // `transfer_s` is then below the true latency, so the latency is compared with the whole wait instead.
    link_.latency_s = std::min(link_.latency_s, std::max(times.received_s, times.confirmed_s));
    const double transfer_s = std::max(times.received_s, times.confirmed_s - link_.latency_s);
    // A transfer that is lost in the latency shows only that the link is at least that fast.
    const double bytes = (nodes_ - 1) * (times.bytes + limits_.fixed_bytes);
    const double resolution = std::min(transfer_s / 20 / bytes, estimate_.s_per_byte());
    double s_per_byte = std::max((transfer_s - link_.latency_s) / bytes, resolution);
    if (transfer_s < link_.latency_s + times.jitter_s)
      s_per_byte = std::min(s_per_byte, estimate_.s_per_byte());
    const bool is_faster = estimate_.observe(s_per_byte);
    const double codec_s = times.codec_s / planner().codec_cost(measured_message(times.bytes));
    const bool is_first = codec_s_.min() == 0;
    is_first ? codec_s_.fill(codec_s) : codec_s_.add(codec_s);
    // The probe may have followed the first of several backward passes.
    is_first ? step_s_.fill(times.step_s) : step_s_.add(times.step_s);
    if (is_first) link_.step_s = times.step_s;
    link_.s_per_byte = estimate_.s_per_byte();
    link_.step_s = std::min(step_s_.min(), max_step_growth * link_.step_s);
    link_.codec_s = codec_s_.min();
    link_.reserved = times.reserved;
    link_.overlaps = times.overlaps && !is_blocking_;
    separate_overhead(times.jitter_s);
    // revise() would ignore a small step of the link's estimate as noise.
    if (const auto plan =
            is_first || (is_faster && plan_.message.overlaps) ? planner().best() : planner().revise(plan_))
      adopt(*plan);
    update_forecast();
  }

  bool averages_next_gradient() const override {
    return is_synchronous() && !wants_probe() && replay_.empty();
  }
  Forecast forecast() const override { return forecast_; }
  long period() const override { return plan_.period; }
  long in_flight_steps(long /*delay*/) const override { return period(); }
  // A loss that needs blocking rounds may begin on a plateau. Training leaves it fastest at about 0.1 bits
  // per parameter, so the first messages have at least that.
  MessagePlan message_plan() const override {
    constexpr long dense_steps = 100;
    constexpr double dense_bits = 0.1;
    MessagePlan message = plan_.message;
    if (is_blocking_ && replay_.empty() && next_round_ <= dense_steps)
      message.bits = std::max(message.bits, dense_bits);
    // No link limits a lone survivor. It keeps the plan itself for the time when other nodes join again.
    if (nodes_ == 1 && replay_.empty() && !is_synchronous())
      message.bits = std::max(message.bits, useful_bits(period()));
    return message;
  }
  Reason reason() const override {
    const double ratio = forecast_.all_reduce_steps;
    return {ratio > 0 ? "all-reduce time / step time" : "schedule", ratio};
  }

  void serialize(Archive& base) override {
    PrefixedArchive archive(base, "auto.");
    archive.scalar("period", plan_.period);
    archive.scalar("bits", plan_.message.bits);
    archive.scalar("overlaps", plan_.message.overlaps);
    archive.scalar("scatters", plan_.message.scatters);
    archive.scalar("next_round", next_round_);
    archive.scalar("wants_probe", wants_probe_);
    archive.scalar("may_average_gradients", may_average_gradients_);
    archive.scalar("excess_wait", excess_wait_);
    archive.scalar("tolerated_wait", tolerated_wait_);
    archive.scalar("forecast.steps", forecast_.steps);
    archive.scalar("forecast.time", forecast_.time);
    archive.scalar("forecast.all_reduce_steps", forecast_.all_reduce_steps);
    archive.scalar("elements", link_.elements);
    archive.scalar("latency_s", link_.latency_s);
    archive.scalar("estimated_step_s", link_.step_s);
    estimate_.serialize(archive);
    step_s_.serialize(archive, "step_s");
    codec_s_.serialize(archive, "codec_s");
  }

 private:
  [[nodiscard]] bool is_synchronous() const { return plan_.message.bits == 0; }
  [[nodiscard]] RoundPlanner planner() const { return {limits_, link_}; }
  // A measurement arrives two rounds late, when the plan may have another size.
  [[nodiscard]] MessagePlan measured_message(double bytes) const {
    MessagePlan message = message_plan();
    message.bits = 8 * bytes / link_.elements;
    if (message.scatters) message.bits *= message.overlaps ? nodes_ / 2.0 : nodes_;
    return message;
  }
  // A small model's rounds consist mostly of system calls, which a larger message does not prolong.
  void separate_overhead(double max_s) {
    const double cost = planner().codec_cost(plan_.message);
    link_.overhead_s = std::clamp(cost * (link_.codec_s - typical_codec_s * link_.elements), 0.0, max_s);
    link_.codec_s -= link_.overhead_s / cost;
  }
  void adopt(const RoundPlan& plan) {
    plan_ = plan;
    update_forecast();
  }
  void update_forecast() {
    LinkStats saturated = link_;
    saturated.s_per_byte = estimate_.saturated_s_per_byte();
    forecast_ = {planner().step_ratio(plan_), planner().slowdown(plan_),
                 RoundPlanner(limits_, saturated).all_reduce_s(sizeof(float)) / link_.step_s};
  }

  PlanLimits limits_;
  const bool is_blocking_;
  const Replay replay_;
  const int nodes_;
  const long first_step_;
  RoundPlan plan_;
  long next_round_ = 0;
  bool wants_probe_;
  bool may_average_gradients_;
  double tolerated_wait_ = 0, excess_wait_ = 0;  // of synchronous training, in steps
  Forecast forecast_;
  LinkStats link_;
  History step_s_, codec_s_;
  LinkEstimate estimate_;
};

// Reads the plans that a run has logged.
Replay read_plans(const std::string& file) {
  Replay plans;
  std::ifstream lines(file);
  for (std::string line; std::getline(lines, line);) {
    const auto record = nlohmann::json::parse(line, nullptr, false);
    if (!record.is_object() || record.value("type", "") != "period") continue;
    const RoundPlan plan{
        record.value("to", 0L),
        {record.value("bits", 0.0), record.value("overlaps", false), record.value("scatters", false)}};
    if (plan.period < 1 || plan.message.bits < 0) fail("auto: {} has an invalid record: {}", file, line);
    plans[record.value("step", 0L)] = plan;
  }
  if (plans.empty()) fail("auto: {} is not the run.jsonl of a run with this schedule", file);
  return plans;
}

}  // namespace

std::unique_ptr<ScheduleConfig> make_auto(Args& args) {
  const double sensitivity = args.number(
      "sensitivity", 2,
      "Factor on the predicted cost of stale and compressed updates; a higher one spends more time on rounds",
      between(1e-3, 1e12));
  const double max_mbit_per_s = args.number(
      "max_mbit_per_s", 0, "Limit on each rank's average sending rate; 0 means none", at_least(0));
  const PlanLimits limits{sensitivity,
                          max_mbit_per_s > 0 ? update_fraction * 1e6 / 8 * max_mbit_per_s
                                             : std::numeric_limits<double>::infinity(),
                          args.integer("max_period", 1000, "Maximum period in steps", between(1, 1e9))};
  const std::string replay = args.text(
      "replay", "", "Path to a run.jsonl whose decisions are repeated instead of measuring the link");
  const Restrictions restrictions{
      args.flag("blocking", false, "Wait for a round after every step, so that all nodes have equal weights"),
      args.flag("gradients", true, "Average gradients if the link is fast enough")};
  return make_schedule<AutoState>({.averages_gradients = true, .is_adaptive = true, .adapts_to_link = true},
                                  limits, restrictions, replay.empty() ? Replay() : read_plans(replay));
}

}  // namespace tacit::schedule
