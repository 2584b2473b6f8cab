#include "algorithms/schedule/round_planner.h"

#include <algorithm>
#include <cmath>
#include <limits>

#include "algorithms/compression/sparse_codec.h"

namespace tacit::schedule {
namespace {

using codec::sparse::max_bits, codec::sparse::min_bits;

// Fitted to transformers on 2 to 16 nodes.
constexpr double period_cost = 0.4;
constexpr double delay_cost = 1.0 / 40;
constexpr double compression_cost = 1.0 / 75;
constexpr int max_fitted_nodes = 16;

constexpr double min_bytes = 64;      // a smaller message would save little, given its scalars
constexpr double utilization = 0.85;  // of the link, by overlapped rounds
constexpr double infinity = std::numeric_limits<double>::infinity();

// Leaves 16 values per octave, so that rounding errors of the clock do not change a plan.
double round_down(double bits) {
  int exponent = 0;
  const double fraction = std::frexp(bits, &exponent);
  return std::ldexp(std::floor(32 * fraction), exponent - 5);
}

}  // namespace

// An element then waits about ten steps, which the lead hides.
double useful_bits(long period) {
  constexpr double max_bits_per_step = 0.5;
  return std::min(max_bits, max_bits_per_step * static_cast<double>(period));
}

StepModel::StepModel(int nodes, double period, double delay, double sensitivity) {
  const double weight = sensitivity * std::sqrt(std::min(nodes, max_fitted_nodes) - 1);
  staleness = 1 + weight * (period_cost * (std::sqrt(period) - 1) + delay_cost * delay);
  compression = weight * compression_cost * period;
}

double StepModel::ratio(double bits) const {
  return std::sqrt(staleness + compression / bits);
}

StepModel RoundPlanner::step_model(const RoundPlan& plan) const {
  const long period = std::max(plan.period, plan.delay());  // a pipelined round spans two
  StepModel model(limits_.nodes, static_cast<double>(period), static_cast<double>(plan.delay()),
                  limits_.sensitivity);
  if (plan.message.scatters) model.compression *= 4;  // the mean is compressed again
  return model;
}

double RoundPlanner::step_ratio(const RoundPlan& plan) const {
  return plan.message.bits > 0 ? step_model(plan).ratio(plan.message.bits) : 1;
}

double RoundPlanner::all_reduce_s(double element_bytes) const {
  return 2 * link_.latency_s +
         2.0 * (limits_.nodes - 1) / limits_.nodes * element_bytes * link_.elements * link_.s_per_byte;
}

// The sparsest messages are only for large models: a fraction of a packet is mostly headers, and too short to
// time the link.
double RoundPlanner::smallest_bits() const {
  constexpr double timed_bytes = 800;
  constexpr double small_model_bits = 0.07;
  const double timed_bits = std::min(8 * timed_bytes / link_.elements, small_model_bits);
  return std::clamp(std::max(timed_bits, 8 * min_bytes / link_.elements), min_bits, max_bits);
}

double RoundPlanner::elements_per_peer(const MessagePlan& message) const {
  return message.scatters ? 2 * link_.elements / limits_.nodes : link_.elements;
}

double RoundPlanner::sent_bytes(const MessagePlan& message) const {
  return (limits_.nodes - 1) * (limits_.fixed_bytes + message.bits / 8 * elements_per_peer(message));
}

double RoundPlanner::codec_cost(const MessagePlan& message) const {
  using codec::sparse::apply_cost, codec::sparse::decode_cost, codec::sparse::encode_cost;
  const int decoded = message.scatters ? 2 : limits_.nodes;  // whole messages
  const double copies =
      (message.overlaps ? 0 : apply_cost.vector_copies) +
      (encode_cost.message_copies + decoded * decode_cost.message_copies) * message.bits / 32;
  return 1 + copies / encode_cost.vector_copies;
}

double RoundPlanner::pause_s(const MessagePlan& message) const {
  const double transfer_s = (message.scatters ? 2 : 1) * link_.latency_s + sent_bytes(message) * s_per_byte();
  return link_.overhead_s + codec_cost(message) * link_.codec_s + (message.overlaps ? 0 : transfer_s);
}

double RoundPlanner::slowdown(const RoundPlan& plan) const {
  if (plan.message.bits == 0) {
    // Gradient averaging sends faster as steps get shorter, so it cannot respect a limit on the rate.
    if (limits_.max_bytes_per_s < infinity) return infinity;
    constexpr double bf16_bytes = 2;
    const double steps = all_reduce_s(bf16_bytes) / link_.step_s;
    return 1 + steps - std::min(steps, backward_fraction) * (1 - 1 / link_.gradient_buckets);
  }
  const double period_s = static_cast<double>(plan.period) * link_.step_s;
  const double in_flight_s =
      plan.message.overlaps ? link_.latency_s + sent_bytes(plan.message) * s_per_byte() : 0;
  return step_ratio(plan) * (std::max(period_s, in_flight_s) + pause_s(plan.message)) / period_s;
}

// Returns the shortest period that carries the smallest message.
long RoundPlanner::shortest_period(MessagePlan message) const {
  message.bits = smallest_bits();
  const double bytes = sent_bytes(message);
  const double in_flight_s = message.overlaps ? link_.latency_s + bytes * s_per_byte() : 0;
  const double steps = std::max({in_flight_s / utilization, bytes / limits_.max_bytes_per_s}) / link_.step_s;
  return static_cast<long>(
      std::min(std::max(1.0, std::ceil(steps)), static_cast<double>(limits_.max_period)));
}

double RoundPlanner::fitting_bits(const RoundPlan& plan) const {
  const double period_s = static_cast<double>(plan.period) * link_.step_s;
  const double carried =
      plan.message.overlaps ? (utilization * period_s - link_.latency_s) / s_per_byte() : infinity;
  const double bytes = std::min(carried, period_s * limits_.max_bytes_per_s);
  return 8 * (bytes / (limits_.nodes - 1) - limits_.fixed_bytes) / elements_per_peer(plan.message);
}

// Minimizes (1 + slope * bits) * StepModel::ratio(bits), whose derivative leads to a quadratic equation.
RoundPlan RoundPlanner::with_best_bits(RoundPlan plan) const {
  const auto round_s = [&](double bits) {
    return static_cast<double>(plan.period) * link_.step_s +
           pause_s({bits, plan.message.overlaps, plan.message.scatters});
  };
  const StepModel model = step_model(plan);
  const double slope = round_s(1) / round_s(0) - 1;
  const double optimum =
      2 / (slope + std::sqrt(slope * slope + 8 * slope * model.staleness / model.compression));
  const double useful = useful_bits(plan.period);
  plan.message.bits = round_down(std::max(smallest_bits(), std::min({useful, optimum, fitting_bits(plan)})));
  return plan;
}

RoundPlan RoundPlanner::best() const {
  std::optional<RoundPlan> best;
  double least = infinity;
  for (const MessagePlan mode :
       {MessagePlan{0, true, false}, {0, false, false}, {0, true, true}, {0, false, true}}) {
    if (mode.overlaps && !link_.overlaps) continue;
    for (long period = shortest_period(mode); period <= limits_.max_period; period += 1 + period / 16) {
      const RoundPlan plan = with_best_bits({period, mode});
      if (step_model(plan).ratio(max_bits) > least) break;  // so are all longer periods
      if (best && !(slowdown(plan) < least)) continue;
      best = plan;
      least = slowdown(plan);
    }
  }
  return best.value_or(RoundPlan{});
}

std::optional<RoundPlan> RoundPlanner::revise(const RoundPlan& current) const {
  constexpr double min_gain = 1.02, min_growth = 1.25, max_overload = 1.12;
  RoundPlanner optimist = *this;
  optimist.link_.step_s *= max_overload;
  const bool fits =
      current.message.bits <= optimist.fitting_bits(current) && (link_.overlaps || !current.message.overlaps);
  // The largest useful size does not depend on any measurement, so a small step up to it is not noise.
  const double bits = with_best_bits(current).message.bits;
  const bool is_largest = bits >= round_down(useful_bits(current.period));
  const bool may_grow = bits > (is_largest ? 1 : min_growth) * current.message.bits;
  const RoundPlan chosen = best();
  if (fits && !may_grow && slowdown(current) <= min_gain * slowdown(chosen)) return std::nullopt;
  return chosen;
}

}  // namespace tacit::schedule
