#include "session/load_balancer.h"

#include <algorithm>
#include <limits>
#include <numeric>

namespace tacit {
namespace {

int count_positive(std::span<const double> speeds) {
  return static_cast<int>(std::ranges::count_if(speeds, [](double speed) { return speed > 0; }));
}

std::vector<int> apportion(int total, std::span<const double> speeds) {
  const double parts_per_speed =
      (total - count_positive(speeds)) / std::accumulate(speeds.begin(), speeds.end(), 0.0);
  std::vector<int> parts;
  for (const double speed : speeds)
    parts.push_back(speed > 0 ? std::max(1, static_cast<int>(parts_per_speed * speed)) : 0);
  for (int left = total - std::accumulate(parts.begin(), parts.end(), 0); left > 0; --left) {
    std::size_t fastest = 0;  // with one more part
    for (std::size_t k = 0; k < parts.size(); ++k) {
      if (speeds[k] / (parts[k] + 1) > speeds[fastest] / (parts[fastest] + 1)) fastest = k;
    }
    ++parts[fastest];
  }
  return parts;
}

struct StepTimeRange {
  double shortest_s = std::numeric_limits<double>::infinity();
  double longest_s = 0;
};

StepTimeRange step_times(const Partition& partition, std::span<const double> speeds) {
  const double total = partition.total();
  StepTimeRange range;
  for (std::size_t k = 0; k < speeds.size(); ++k) {
    if (speeds[k] == 0) continue;
    const double step_s = partition.parts[k] / total / speeds[k];
    range = {std::min(range.shortest_s, step_s), std::max(range.longest_s, step_s)};
  }
  return range;
}

// Even a small gain counts, because a fixed cost per step makes a site with a small part seem slow.
bool is_worth_changing(const Partition& from, const Partition& to, std::span<const double> speeds) {
  constexpr double max_imbalance = 1.3;
  constexpr double min_gain = 1.02;
  constexpr double noise_s = 0.01;  // of scheduling; a change also misdivides the batches already prefetched
  const auto [shortest_s, longest_s] = step_times(from, speeds);
  if (longest_s < shortest_s + noise_s) return false;
  return longest_s > max_imbalance * shortest_s && longest_s > min_gain * step_times(to, speeds).longest_s;
}

}  // namespace

Partition best_partition(const tacit_batch& batch, std::span<const double> speeds) {
  constexpr double min_gain = 1.15;  // that justifies smaller micro-batches
  const int sites = count_positive(speeds);
  if (sites == 0) return {false, std::vector<int>(speeds.size())};
  const bool has_pairs = batch.prefers_pairs != 0 && batch.groups >= 2 * sites;
  const Partition whole{false, apportion(batch.micro_batches, speeds)};
  const Partition split{true, apportion(has_pairs ? batch.groups / 2 : batch.groups, speeds)};
  if (std::min(batch.micro_batches, batch.groups) < sites)
    return batch.groups > batch.micro_batches ? split : whole;
  return step_times(whole, speeds).longest_s > min_gain * step_times(split, speeds).longest_s ? split : whole;
}

const Partition& LoadBalancer::update(long step, tacit_batch batch, std::span<const StepReport> reports) {
  std::vector<double> equal_speeds;
  std::vector<double> speeds;
  for (const StepReport& report : reports) {
    const bool trains = report.state == SiteState::training;
    equal_speeds.push_back(trains ? 1 : 0);
    speeds.push_back(trains ? report.batches_per_s : 0);
    // A site with fewer ranks accumulates more micro-batches.
    if (trains) batch.micro_batches = std::gcd(batch.micro_batches, report.batch.micro_batches);
  }
  if (const Partition equal = best_partition(batch, equal_speeds); equal != equal_) {
    equal_ = equal;
    current_ = equal;
    balanced_step_ = step;
    patience_ = min_patience;
  }
  const bool knows_speeds = count_positive(speeds) == count_positive(equal_speeds);
  const Partition best = best_partition(batch, speeds);
  if (!knows_speeds || !is_worth_changing(current_, best, speeds)) {
    balanced_step_ = step;
  } else if (step >= balanced_step_ + patience_) {
    current_ = best;
    balanced_step_ = step;
    patience_ = std::min(2 * patience_, max_patience);
  }
  return current_;
}

}  // namespace tacit
