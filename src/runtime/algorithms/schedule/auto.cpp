// The `auto` schedule. It averages gradients while that is cheap. Otherwise it sends model updates as often
// as possible, compressed to the size that the link can carry while the next steps compute.
//
// Local steps make optimizer states differ between ranks, after which equal gradients no longer give equal
// models. If the link becomes fast again, the schedule therefore averages updates after every step instead.
#include "algorithms/schedule/auto.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <fstream>
#include <limits>
#include <map>
#include <nlohmann/json.hpp>
#include <numeric>
#include <optional>
#include <utility>

#include "base/error.h"

namespace tacit::schedule {
namespace {

constexpr double min_bits = 0.07;         // per element; sparser messages are worse than a longer period
constexpr double max_bits = 4;            // with error feedback, more precision does not help
constexpr double scalar_bytes = 140;      // piggybacked on every message
constexpr double min_bytes = 64;          // a smaller message would save little, given its scalars
constexpr double utilization = 0.85;      // of the link, by overlapped rounds
constexpr double max_step_growth = 1.02;  // per round, so that a series of slow steps is ignored
constexpr double idle_fraction = 0.2;     // of the expected transfer time; less means an idle link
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
  // Returns the time per step that compression may take, divided by LinkStats::codec_s.
  [[nodiscard]] double codec_budget() const { return rule.wait_per_compute * link.step_s / link.codec_s; }
  // Returns the shortest period that carries a useful message. Latency may take half of it.
  [[nodiscard]] long period() const {
    const double min_sent_bits = (nodes - 1) * smallest_bits() * elements_per_peer() / link.elements;
    const double steps =
        std::max({1.0, std::max(round_s(smallest_bits()), 2 * latency_s()) / link_s_per_step(),
                  sent_bytes(smallest_bits()) / (rule.max_bytes_per_s * link.step_s),
                  (1 + codec_slope * min_sent_bits) / codec_budget()});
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
    return {bits, link.overlaps && round_s(bits) > rule.wait_per_compute / 2 * steps * link.step_s, scatters};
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

// The latest values of a measurement.
class History {
 public:
  void add(double value) {
    std::shift_right(values_.begin(), values_.end(), 1);
    values_[0] = value;
  }
  void fill(double value) { values_.fill(value); }
  [[nodiscard]] double min() const { return std::ranges::min(values_); }
  [[nodiscard]] double min_of_last_two() const { return std::min(values_[0], values_[1]); }
  [[nodiscard]] double max_of_last_two() const { return std::max(values_[0], values_[1]); }
  void serialize(Archive& archive, std::string_view name) {
    for (std::size_t k = 0; k < values_.size(); ++k)
      archive.scalar(fmt::format("{}.{}", name, k), values_[k]);
  }

 private:
  std::array<double, 6> values_{};
};

// Limits how fast the estimated time per byte may fall. A traffic shaper delivers bursts at once, so a link
// that is not saturated can seem far faster than it is, and sending more then causes a slowdown. After a
// slowdown, the estimate therefore holds for some rounds. If slowdowns recur, it holds for longer and then
// falls more slowly. A real change of the link ends the hold.
class SpeedupLimiter {
 public:
  // `is_idle` says that the last node to send barely had to wait.
  double next(double previous, double measured, bool is_idle) {
    constexpr double min_slowdown = 1.15, trial_gain = 1.5, real_change = 3;
    // A link that falls idle after a long busy period is either faster, or the nodes have drifted apart. A
    // trial of a few larger rounds decides: only a faster link stays idle. A failed trial costs little.
    trial_rounds_ = is_idle && busy_rounds_ >= long_busy_period ? trial_rounds_ + 1 : 0;
    const bool is_faster = trial_rounds_ == trial_length;
    if (trial_rounds_ > 0 && !is_faster)
      return std::max(measured, previous / (trial_rounds_ == 1 ? trial_gain : 1));
    busy_rounds_ = is_idle ? 0 : busy_rounds_ + 1;
    const bool is_slower = last_worst_ > 0 && measured > real_change * last_worst_;
    if (is_faster || is_slower || ++rounds_ > hold_ + recurs_within) {
      rounds_ = hold_ = 0;
      worst_ = last_worst_ = 0;
    }
    if (is_faster) return std::max(measured, previous / real_change);

    if (measured > min_slowdown * previous && (hold_ == 0 || rounds_ > hold_)) {
      hold_ = hold_ == 0 ? min_hold : std::min(4 * hold_, max_hold);
      last_worst_ = std::exchange(worst_, 0);
      rounds_ = 0;
    }
    if (hold_ == 0 || rounds_ > hold_) return std::max(measured, previous / (hold_ > min_hold ? 1.05 : 1.3));
    worst_ = std::max(worst_, measured);
    // The better of the last two holds is used, so that one stall cannot throttle many rounds.
    return std::max(measured, hold_ > min_hold ? std::min(worst_, last_worst_) : worst_);
  }
  void serialize(Archive& archive) {
    archive.scalar("rounds_since_slowdown", rounds_);
    archive.scalar("hold", hold_);
    archive.scalar("busy_rounds", busy_rounds_);
    archive.scalar("trial_rounds", trial_rounds_);
    archive.scalar("worst", worst_);
    archive.scalar("last_worst", last_worst_);
  }

 private:
  static constexpr long min_hold = 8, max_hold = 128, recurs_within = 48;  // rounds
  static constexpr long long_busy_period = 16, trial_length = 4;

  long rounds_ = 0, hold_ = 0;         // since the last slowdown; 0 if there was none
  long busy_rounds_ = 0;               // since the link was last idle, not counting trials
  long trial_rounds_ = 0;              // 0 outside of a trial
  double worst_ = 0, last_worst_ = 0;  // measured during the last two holds
};

class AutoState final : public ScheduleState {
 public:
  AutoState(const Horizon& horizon, AutoRule rule)
      : rule_(std::move(rule)),
        nodes_(horizon.nodes),
        first_step_(horizon.first_step),
        wants_probe_(nodes_ > 1 && rule_.replay.empty()) {}

  SyncAction at(long step) override {
    if (const auto next = rule_.replay.upper_bound(first_step_ + step); next != rule_.replay.begin())
      plan_ = std::prev(next)->second;
    if (is_synchronous()) return SyncAction::gradients;
    if (step < next_round_) return SyncAction::none;
    next_round_ = step + plan_.period;
    return plan_.message.overlaps ? SyncAction::parameters : SyncAction::blocking;
  }

  bool wants_probe() const override { return wants_probe_; }
  void on_probe(const LinkStats& link) override {
    wants_probe_ = false;
    link_ = link;
    s_per_byte_.fill(link.s_per_byte);
    min_s_per_byte_.fill(0);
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

  // Ranks post at different times: a late rank measures too short a transfer, and the others too long a one.
  // The midpoint cancels that. Other delays only add time, so the estimate is the minimum over recent rounds,
  // unless even the last rank has measured more.
  void on_average(const AverageStats& stats) override {
    const RoundTimes& times = stats.times;
    if (nodes_ == 1 || times.bytes == 0 || !(times.step_s > 0) || !rule_.replay.empty()) return;
    const double period_s = static_cast<double>(plan_.period) * std::min(times.step_s, link_.step_s);
    const double transfer_s =
        std::midpoint(times.shortest_s,
                      std::clamp(period_s, times.shortest_s, std::max(times.shortest_s, times.longest_s)));
    link_.latency_s = std::min(link_.latency_s, transfer_s);
    const auto per_byte = [&](double seconds) {
      return std::max(seconds - link_.latency_s, seconds / 20) /
             ((nodes_ - 1) * (times.bytes + scalar_bytes));
    };
    s_per_byte_.add(per_byte(transfer_s));
    min_s_per_byte_.add(per_byte(times.shortest_s));
    step_s_.add(times.step_s);
    const int passes = plan_.message.scatters && !plan_.message.overlaps ? 2 : 1;
    const double codec_s =
        times.codec_s / (1 + codec_slope * 8 * passes * (nodes_ - 1) * times.bytes / link_.elements);
    codec_s_.min() > 0 ? codec_s_.add(codec_s) : codec_s_.fill(codec_s);
    link_.s_per_byte =
        limiter_.next(link_.s_per_byte, std::max(s_per_byte_.min(), min_s_per_byte_.min_of_last_two()),
                      min_s_per_byte_.max_of_last_two() < idle_fraction * link_.s_per_byte);
    link_.step_s = std::min(step_s_.min(), max_step_growth * link_.step_s);
    link_.codec_s = codec_s_.min();
    link_.overlaps = times.overlaps;
    if (const std::optional<Plan> plan = model().revise(plan_)) adopt(*plan);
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
    archive.scalar("estimated_s_per_byte", link_.s_per_byte);
    archive.scalar("estimated_step_s", link_.step_s);
    limiter_.serialize(archive);
    s_per_byte_.serialize(archive, "s_per_byte");
    min_s_per_byte_.serialize(archive, "min_s_per_byte");
    step_s_.serialize(archive, "step_s");
    codec_s_.serialize(archive, "codec_s");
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
  Plan plan_;
  long next_round_ = 0;
  bool wants_probe_;
  bool may_average_gradients_ = true;
  double excess_wait_ = 0;  // of synchronous steps
  double ratio_ = 0;        // the reason for the plan
  LinkStats link_;
  History s_per_byte_, min_s_per_byte_, step_s_, codec_s_;
  SpeedupLimiter limiter_;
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
