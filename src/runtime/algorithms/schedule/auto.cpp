// The `auto` schedule. It averages gradients while that is cheap. Otherwise it sends model updates as often
// as possible, compressed to the size that the link can carry while the next steps compute.
//
// Local steps make optimizer states differ between ranks, after which equal gradients no longer give equal
// models. If the link becomes fast again, the schedule therefore averages updates after every step instead.
#include "algorithms/schedule/auto.h"

#include <algorithm>
#include <cmath>
#include <fstream>
#include <limits>
#include <map>
#include <nlohmann/json.hpp>
#include <optional>
#include <utility>

#include "algorithms/schedule/link_estimate.h"
#include "base/error.h"

namespace tacit::schedule {
namespace {

constexpr double min_bits = 0.07;         // per element; sparser messages are worse than a longer period
constexpr double max_bits = 4;            // with error feedback, more precision does not help
constexpr double scalar_bytes = 140;      // piggybacked on every message
constexpr double min_bytes = 64;          // a smaller message would save little, given its scalars
constexpr double utilization = 0.85;      // of the link, by overlapped rounds
constexpr double max_step_growth = 1.02;  // per round, so that a series of slow steps is ignored
constexpr long scatter_gain = 3;          // the factor by which a reduce-scatter must shorten the period
// Compressing a round takes LinkStats::codec_s * (1 + codec_slope * bits sent per element).
constexpr double codec_slope = 3;
constexpr double infinity = std::numeric_limits<double>::infinity();

struct Plan {
  long period = 1;
  MessagePlan message;  // of zero bits if gradients are averaged
};

struct AutoRule {
  double wait_per_compute;  // the time that may be spent waiting, per second of computation
  double max_bytes_per_s;   // sent by each rank
  long max_period;
  std::map<long, Plan> replay;  // by first step
};

// Predicts the cost of rounds on a link, and chooses the plan that fits it.
struct LinkModel {
  const AutoRule& rule;
  LinkStats link;
  int nodes;
  bool scatters = false;  // see MessagePlan

  // Returns the model with a faster or slower link and codec.
  [[nodiscard]] LinkModel scaled(double speed) const {
    LinkModel result = *this;
    result.link.step_s *= speed;
    return result;
  }
  [[nodiscard]] double all_reduce_s(double element_bytes) const {
    return 2 * link.latency_s + 2.0 * (nodes - 1) / nodes * element_bytes * link.elements * link.s_per_byte;
  }
  // Gradient averaging sends faster as steps get shorter, so it cannot respect a limit on the rate.
  [[nodiscard]] bool affords_gradients() const {
    constexpr double bf16_bytes = 2;
    return all_reduce_s(bf16_bytes) <= rule.wait_per_compute * link.step_s &&
           rule.max_bytes_per_s == infinity;
  }

  [[nodiscard]] double smallest_bits() const {
    return std::clamp(8 * min_bytes / link.elements, min_bits, max_bits);
  }
  // Returns the seconds per step that a round may spend on the link.
  [[nodiscard]] double link_s_per_step() const {
    return (link.overlaps ? utilization : rule.wait_per_compute) * link.step_s;
  }
  [[nodiscard]] double elements_per_peer() const {
    return scatters ? 2 * link.elements / nodes : link.elements;
  }
  [[nodiscard]] double latency_s() const { return (scatters && !link.overlaps ? 2 : 1) * link.latency_s; }
  [[nodiscard]] double sent_bytes(double bits) const {
    return (nodes - 1) * (scalar_bytes + bits / 8 * elements_per_peer());
  }
  [[nodiscard]] double round_s(double bits) const { return latency_s() + sent_bytes(bits) * link.s_per_byte; }
  // Returns the period at which LinkStats::codec_s alone uses up the time for compression.
  [[nodiscard]] double codec_steps() const { return link.codec_s / (rule.wait_per_compute * link.step_s); }
  // Returns the time per step for which compression may block, divided by LinkStats::codec_s.
  [[nodiscard]] double codec_budget() const { return 1 / codec_steps(); }
  // Returns the shortest period that carries a useful message. Latency may take half of it.
  [[nodiscard]] long period() const {
    const double min_sent_bits = (nodes - 1) * smallest_bits() * elements_per_peer() / link.elements;
    const double steps =
        std::max({1.0, std::max(round_s(smallest_bits()), 2 * latency_s()) / link_s_per_step(),
                  sent_bytes(smallest_bits()) / (rule.max_bytes_per_s * link.step_s),
                  (1 + codec_slope * min_sent_bits) / codec_budget(),
                  link.overhead_s / (rule.wait_per_compute * link.step_s)});
    return static_cast<long>(std::min(std::ceil(steps), static_cast<double>(rule.max_period)));
  }
  // Returns the largest message that fits into a period. Sizes are rounded down to 16 values per octave, so
  // that rounding errors of the clock do not change them.
  [[nodiscard]] MessagePlan message(long period) const {
    const auto steps = static_cast<double>(period);
    const double bytes = std::min(
        {(steps * link_s_per_step() - latency_s()) / link.s_per_byte,
         steps * rule.max_bytes_per_s * link.step_s,
         (steps * codec_budget() - 1) / codec_slope * link.elements / 8 + (nodes - 1) * scalar_bytes});
    const double fitting = 8 * (bytes / (nodes - 1) - scalar_bytes) / elements_per_peer();
    int exponent = 0;
    const double fraction = std::frexp(std::max(smallest_bits(), std::min(max_bits, fitting)), &exponent);
    const double bits = std::ldexp(std::floor(32 * fraction), exponent - 5);
    const bool is_long = round_s(bits) > rule.wait_per_compute / 2 * steps * link.step_s;
    return {bits, link.overlaps && is_long, scatters};
  }
  [[nodiscard]] LinkModel with_scatter(bool enabled) const { return {rule, link, nodes, enabled}; }
  // A reduce-scatter compresses twice and is applied a round later, so it must shorten the period enough.
  [[nodiscard]] bool prefers_scatter() const {
    return nodes > 2 && with_scatter(false).period() >= scatter_gain * with_scatter(true).period();
  }
  [[nodiscard]] Plan plan(bool scatter) const {
    const LinkModel chosen = with_scatter(scatter);
    return {chosen.period(), chosen.message(chosen.period())};
  }

  // Returns a new plan, unless `current` would be chosen for a slightly different link. This keeps noise from
  // changing the plan.
  [[nodiscard]] std::optional<Plan> revise(const Plan& current) const {
    const auto [bits, overlaps, scatter] = current.message;
    const LinkModel slower = with_scatter(scatter).scaled(0.8), faster = with_scatter(scatter).scaled(1.12);
    if (scatter != slower.prefers_scatter() && scatter != prefers_scatter() &&
        scatter != faster.prefers_scatter())
      return plan(!scatter);
    const MessagePlan small = slower.message(current.period), large = faster.message(current.period);
    const bool fits = faster.period() <= current.period && current.period <= slower.period() &&
                      small.bits <= bits && bits <= large.bits &&
                      (overlaps == small.overlaps || overlaps == large.overlaps);
    return fits ? std::nullopt : std::optional(plan(scatter));
  }
};

class AutoState final : public ScheduleState {
 public:
  AutoState(const Horizon& horizon, AutoRule rule)
      : rule_(std::move(rule)),
        nodes_(horizon.nodes),
        first_step_(horizon.first_step),
        is_time_based_(horizon.is_time_based),
        wants_probe_(nodes_ > 1 && rule_.replay.empty()),
        may_average_gradients_(!is_time_based_) {}

  SyncAction at(long step) override {
    if (const auto next = rule_.replay.upper_bound(first_step_ + step); next != rule_.replay.begin())
      plan_ = std::prev(next)->second;
    if (is_time_based_ && nodes_ == 1) return SyncAction::exact;
    if (is_synchronous()) return SyncAction::gradients;
    if (step < next_round_) return SyncAction::none;
    next_round_ = step + plan_.period;
    return plan_.message.overlaps ? SyncAction::parameters : SyncAction::blocking;
  }

  bool wants_probe() const override { return wants_probe_ && nodes_ > 1; }
  void on_probe(const LinkStats& link) override {
    wants_probe_ = false;
    link_ = link;
    estimate_ = LinkEstimate(link.s_per_byte);
    step_s_.fill(link.step_s);
    adopt(may_average_gradients_ && model().affords_gradients() ? Plan{}
                                                                : model().plan(model().prefers_scatter()));
    if (link.is_first_step) plan_.message.bits = std::min(plan_.message.bits, model().smallest_bits());
  }

  // Gives up synchronous training once the waits above the budget add up. One stall does not suffice.
  void on_wait_fraction(double wait_fraction) override {
    constexpr double max_per_step = 4, limit = 11;  // in steps of computation
    const double excess =
        std::min(wait_fraction / std::max(1 - wait_fraction, 0.0), max_per_step) - rule_.wait_per_compute;
    excess_wait_ = std::max(0.0, excess_wait_ + excess);
    if (excess_wait_ > limit) optimizers_diverged();
  }
  void optimizers_diverged() override {
    may_average_gradients_ = false;
    wants_probe_ = wants_probe_ || (is_synchronous() && nodes_ > 1 && rule_.replay.empty());
  }

  // Other delays only add to the measured times, so estimates use the minimum over recent rounds.
  void on_average(const AverageStats& stats) override {
    const RoundTimes& times = stats.times;
    if (nodes_ == 1 || times.bytes == 0 || !(times.step_s > 0) || !rule_.replay.empty()) return;
    const double transfer_s = std::max(times.received_s, times.confirmed_s - link_.latency_s);
    link_.latency_s = std::min(link_.latency_s, transfer_s);
    const bool is_faster = estimate_.observe(std::max(transfer_s - link_.latency_s, transfer_s / 20) /
                                             ((nodes_ - 1) * (times.bytes + scalar_bytes)));
    step_s_.add(times.step_s);
    const int passes = plan_.message.scatters && !plan_.message.overlaps ? 2 : 1;
    const double codec_s =
        times.codec_s / (1 + codec_slope * 8 * passes * (nodes_ - 1) * times.bytes / link_.elements);
    codec_s_.min() > 0 ? codec_s_.add(codec_s) : codec_s_.fill(codec_s);
    if (times.overhead_s > 0) overhead_s_.add(times.overhead_s);
    link_.overhead_s = overhead_s_.min();
    link_.s_per_byte = estimate_.s_per_byte();
    link_.step_s = std::min(step_s_.min(), max_step_growth * link_.step_s);
    link_.codec_s = codec_s_.min();
    link_.overlaps = times.overlaps;
    if (const std::optional<Plan> plan = model().revise(plan_)) {
      adopt(*plan);
    } else if (is_faster) {  // revise() may ignore a small step as noise
      adopt(model().plan(plan_.message.scatters));
    }
  }

  long period() const override { return plan_.period; }
  long in_flight_steps(long /*delay*/) const override { return plan_.period; }
  MessagePlan message_plan() const override { return plan_.message; }
  Reason reason() const override { return {ratio_ > 0 ? "all-reduce time / step time" : "schedule", ratio_}; }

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
    archive.scalar("ratio", ratio_);
    archive.scalar("elements", link_.elements);
    archive.scalar("latency_s", link_.latency_s);
    archive.scalar("estimated_step_s", link_.step_s);
    estimate_.serialize(archive);
    step_s_.serialize(archive, "step_s");
    codec_s_.serialize(archive, "codec_s");
    if (is_time_based_) overhead_s_.serialize(archive, "overhead_s");
  }

 private:
  [[nodiscard]] bool is_synchronous() const { return plan_.message.bits == 0; }
  [[nodiscard]] LinkModel model() const { return {rule_, link_, nodes_}; }
  void adopt(const Plan& plan) {
    plan_ = plan;
    ratio_ = model().all_reduce_s(sizeof(float)) / link_.step_s;
  }

  const AutoRule rule_;
  const int nodes_;
  const long first_step_;
  const bool is_time_based_;
  Plan plan_;
  long next_round_ = 0;
  bool wants_probe_;
  bool may_average_gradients_;
  double excess_wait_ = 0;  // of synchronous steps
  double ratio_ = 0;        // the reason for the plan
  LinkStats link_;
  History step_s_, codec_s_, overhead_s_;
  LinkEstimate estimate_;
};

// Reads the plans that a run has logged.
std::map<long, Plan> read_plans(const std::string& file) {
  std::map<long, Plan> plans;
  std::ifstream lines(file);
  for (std::string line; std::getline(lines, line);) {
    const auto record = nlohmann::json::parse(line, nullptr, false);
    if (!record.is_object() || record.value("type", "") != "period") continue;
    const Plan plan{
        record.value("to", 0L),
        {record.value("bits", 0.0), record.value("overlaps", false), record.value("scatters", false)}};
    if (plan.period < 1 || plan.message.bits < 0) fail("auto: {} has an invalid record: {}", file, line);
    plans[record.value("step", 0L)] = plan;
  }
  if (plans.empty()) fail("auto: {} is not the run.jsonl of a run with this schedule", file);
  return plans;
}

}  // namespace

std::unique_ptr<Schedule> make_auto(Args& args) {
  const double wait_fraction =
      args.number("wait_fraction", 0.1,
                  "Fraction of the time that ranks may spend waiting for the network, "
                  "or compressing",
                  positive_fraction());
  const double max_mbit_per_s = args.number(
      "max_mbit_per_s", 0, "Limit on each rank's average sending rate; 0 means none", at_least(0));
  AutoRule rule{wait_fraction < 1 ? wait_fraction / (1 - wait_fraction) : infinity,
                max_mbit_per_s > 0 ? 1e6 / 8 * max_mbit_per_s : infinity,
                args.integer("max_period", 1000, "Maximum period in steps", between(1, 1e9)),
                {}};
  const std::string replay = args.text(
      "replay", "", "Path to a run.jsonl whose decisions are repeated instead of measuring the link");
  if (!replay.empty()) rule.replay = read_plans(replay);
  return make_schedule<AutoState>({.averages_gradients = true, .is_adaptive = true, .adapts_to_link = true},
                                  rule);
}

}  // namespace tacit::schedule
