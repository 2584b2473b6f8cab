#include "planner/planner.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <limits>

#include "base/error.h"
#include "optimizers/optimizers.h"
#include "runner/adjust.h"

namespace tacit {
namespace {

constexpr double min_bandwidth = 0.01, max_bandwidth = 400;  // Gbit/s
constexpr int bandwidths_per_decade = 10;
constexpr std::size_t stride = 6;                         // of the coarse search over bandwidths
constexpr long min_simulated_steps = 96;                  // covers several periods of most schedules
constexpr double table_budget = 1e7, sweep_budget = 2e5;  // simulation budgets, in nodes times steps

constexpr double min_bucket_mb = 0.1;  // smaller buckets are not used in practice

void slow_down(LinkModel& link, double factor) {
  link.s_per_byte *= factor;
  for (TransferTime& time : link.transfer_times) time.busy_s *= factor;
}

// Returns whether the method all-reduces full gradients (32-bit or 16-bit), so it converges like parallel
// SGD.
bool converges_like_parallel(const MethodConfig& method) {
  return method.all_reduces_gradients() && method.gradients->element_type && !method.gossips() &&
         !method.schedule->averages_parameters;
}

Cluster with_overlap(Cluster cluster) {
  cluster.overlap_gradients = true;
  return cluster;
}

std::string explain_baseline(const Planner& planner, std::span<const Estimate> estimates) {
  BandwidthRange slower;  // slower networks on which some method wins
  for (const Estimate& candidate : estimates) {
    const double to = candidate.faster_range.to;
    if (to < bandwidth_of(planner.scenario().cluster)) slower.to = std::max(slower.to, to);
  }
  if (slower.empty()) return "no method considered is at least 5 % faster here";
  return fmt::format("no method is faster here, but some are {}", slower.text());
}

Recommendation recommend_on_cluster(const Planner& planner, std::span<const Estimate> estimates) {
  const long steps = planner.scenario().steps;
  const Estimate& parallel = planner.parallel();
  const Estimate* best = nullptr;
  for (const Estimate& candidate : estimates) {
    if (best == nullptr || candidate.time_s(steps) < best->time_s(steps)) best = &candidate;
  }
  if (best == nullptr) return {"parallel", parallel.arguments, 1, "no other method could be evaluated"};
  const double speedup = parallel.time_s(steps) / best->time_s(steps);
  if (!(speedup > min_useful_speedup))
    return {"parallel", parallel.arguments, 1, explain_baseline(planner, estimates)};
  std::string reason = fmt::format(
      "it reaches the same loss {:.3g} times as fast as parallel SGD, which spends {:.0f} % of its time "
      "waiting for the network; it is faster {}",
      speedup, 100 * parallel.exposed_s / parallel.step_s,
      best->faster_range.empty() ? "here" : best->faster_range.text());
  if (!best->known_step_ratio)
    reason +=
        "; its steps are predicted by a model of transformer pretraining, so check them with `tacit trial`";
  return {best->name, best->arguments, speedup, reason};
}

}  // namespace

const std::vector<double>& bandwidths() {
  static const std::vector<double> all = [] {
    std::vector<double> values;
    for (double at = min_bandwidth; at < max_bandwidth; at *= std::pow(10, 1.0 / bandwidths_per_decade))
      values.push_back(at);
    values.push_back(max_bandwidth);
    return values;
  }();
  return all;
}

double bandwidth_of(const Cluster& cluster) {
  return 8e-9 / cluster.backend.network.inter_host.s_per_byte;
}

Cluster with_bandwidth(Cluster cluster, double gbit_per_s) {
  const double factor = bandwidth_of(cluster) / gbit_per_s;
  slow_down(cluster.backend.network.inter_host, factor);
  if (cluster.backend.network.all_reduce_link) slow_down(*cluster.backend.network.all_reduce_link, factor);
  return cluster;
}

Planner::Planner(Scenario scenario) : scenario_(std::move(scenario)) {
  // On a fast network, casting to bf16 takes longer than sending float32.
  for (const auto& [codec, element_bytes] : {std::pair{"bf16", 2}, {"dense", 4}}) {
    const double megabytes = 1e-6 * element_bytes * static_cast<double>(scenario_.layout.size());
    for (const double buckets : {0.0, 4.0, 16.0, 64.0}) {
      const double bucket_mb = buckets > 0 ? std::max(min_bucket_mb, megabytes / buckets) : 0;
      const std::string gradients = fmt::format("{}(bucket={:.3g})", codec, bucket_mb);
      tuned_.push_back(make_method(recipe_with({{"gradients", gradients}})));
    }
  }
  for (const double bandwidth : bandwidths())
    parallel_steps_.push_back(parallel_s(with_bandwidth(scenario_.cluster, bandwidth)));
  parallel_ = estimate_parallel("parallel SGD, tuned", scenario_.cluster);
  one_machine_ = estimate_parallel("one machine", one_machine_of(scenario_.cluster));
  one_machine_.known_step_ratio = static_cast<double>(parallel_.nodes) / one_machine_.nodes;
}

Estimate Planner::estimate_parallel(const std::string& name, const Cluster& cluster) const {
  const Cluster overlapped = with_overlap(cluster);
  const auto best = std::ranges::min_element(
      tuned_, {}, [&](const MethodConfig& method) { return step_s(method, overlapped); });
  Estimate estimate = estimate_cost(name, *best, overlapped);
  if (estimate.nodes > 1) estimate.arguments = fmt::format("gradients={}", print(best->recipe.gradients));
  estimate.known_step_ratio = 1;
  return estimate;
}

long Planner::steps_within_budget(const Cluster& cluster, double nodes_times_steps) const {
  const auto steps = static_cast<long>(nodes_times_steps / cluster.backend.nodes);
  return std::min(scenario_.steps, std::max(steps, min_simulated_steps));
}

double Planner::step_s(const MethodConfig& method, const Cluster& cluster) const {
  return simulate_timing(method, scenario_.layout, cluster, steps_within_budget(cluster, sweep_budget))
      .step_s();
}

double Planner::progress_s(const Estimate& estimate, const MethodConfig& method, double gbit_per_s) const {
  const Cluster cluster = with_bandwidth(scenario_.cluster, gbit_per_s);
  Estimate moved = estimate;
  moved.step_s = step_s(method, cluster);
  if (method.schedule->adapts_to_link)
    moved.traffic = footprint(method, scenario_.layout, cluster.horizon(scenario_.steps), &cluster);
  return moved.time_s(1);
}

double Planner::parallel_s(const Cluster& cluster) const {
  const Cluster overlapped = with_overlap(cluster);
  double best_s = std::numeric_limits<double>::infinity();
  const long steps = std::min(min_simulated_steps, scenario_.steps);  // all steps take the same time
  for (const MethodConfig& method : tuned_) {
    best_s = std::min(best_s, simulate_timing(method, scenario_.layout, overlapped, steps).step_s());
  }
  return best_s;
}

Estimate Planner::estimate_cost(const std::string& name, const MethodConfig& method,
                                const Cluster& cluster) const {
  const int nodes = cluster.backend.nodes;
  const Timing timing =
      simulate_timing(method, scenario_.layout, cluster, steps_within_budget(cluster, table_budget));
  Estimate estimate;
  estimate.name = name;
  estimate.nodes = nodes;
  estimate.traffic = footprint(method, scenario_.layout, cluster.horizon(scenario_.steps), &cluster);
  estimate.step_s = timing.step_s();
  estimate.comm_s = timing.comm_s / static_cast<double>(timing.steps);
  estimate.exposed_s = timing.exposed_s();
  estimate.codec_s = timing.codec_s / static_cast<double>(timing.steps);
  return estimate;
}

Estimate Planner::evaluate(const std::string& name, const MethodConfig& method) const {
  Estimate estimate = estimate_cost(name, method, scenario_.cluster);
  if (converges_like_parallel(method)) estimate.known_step_ratio = 1;
  estimate.faster_range = find_faster_range(estimate, method);
  return estimate;
}

// Scans the bandwidths coarsely, then bisects to find the break-even points.
BandwidthRange Planner::find_faster_range(const Estimate& estimate, const MethodConfig& method) const {
  const auto advantage = [&](std::size_t k) {
    return std::log(parallel_steps_[k] /
                    (min_useful_speedup * progress_s(estimate, method, bandwidths()[k])));
  };
  const auto crossing = [&](std::size_t ahead, std::size_t behind) {
    while (std::max(ahead, behind) - std::min(ahead, behind) > 1) {
      const std::size_t middle = (ahead + behind) / 2;
      (advantage(middle) > 0 ? ahead : behind) = middle;
    }
    const double best = advantage(ahead), fraction = best / (best - advantage(behind));
    return bandwidths()[ahead] *
           std::pow(bandwidths()[behind] / bandwidths()[ahead], std::isfinite(fraction) ? fraction : 0);
  };
  std::optional<std::size_t> first, last;
  const std::size_t end = bandwidths().size() - 1;
  for (std::size_t k = 0; k <= end; k = k == end ? end + 1 : std::min(k + stride, end)) {
    if (!(advantage(k) > 0)) continue;
    if (!first) first = k;
    last = k;
  }
  if (!first) return {};
  return {*first == 0 ? 0 : crossing(*first, *first - std::min(*first, stride)),
          *last == end ? std::numeric_limits<double>::infinity()
                       : crossing(*last, std::min(*last + stride, end))};
}

std::string BandwidthRange::text() const {
  const auto format_bandwidth = [](double gbit_per_s) {
    return gbit_per_s < 1 ? fmt::format("{:.0f} Mbit/s", 1000 * gbit_per_s)
                          : fmt::format("{:.2g} Gbit/s", gbit_per_s);
  };
  if (empty()) return "never";
  if (from > 0 && std::isfinite(to))
    return fmt::format("from {} to {}", format_bandwidth(from), format_bandwidth(to));
  if (from > 0) return "above " + format_bandwidth(from);
  return std::isfinite(to) ? "below " + format_bandwidth(to) : "on any network";
}

Recommendation recommend(const Planner& planner, std::span<const Estimate> estimates) {
  Recommendation best = recommend_on_cluster(planner, estimates);
  const Estimate &parallel = planner.parallel(), &alone = planner.one_machine();
  if (alone.nodes == parallel.nodes) return best;
  const long steps = planner.scenario().steps;
  const double alone_s = alone.time_s(steps), best_s = parallel.time_s(steps) / best.speedup;
  if (alone_s > min_useful_speedup * best_s) {
    best.reason += fmt::format("; one machine takes at most {:.3g} times as long", alone_s / best_s);
    return best;
  }
  const std::string reason = fmt::format(
      "with gradient accumulation, it reaches the same loss in {:.5g} s; the best method considered for {} "
      "nodes, {}, takes {:.5g} s{}",
      alone_s, parallel.nodes, best.arguments.empty() ? best.recipe : "tuned " + best.recipe, best_s,
      best_s < alone_s ? ", which is within 5 % of that" : "");
  return {"parallel", alone.arguments, parallel.time_s(steps) / alone_s, reason, true};
}

}  // namespace tacit
