#include "bench/paired.h"

#include <algorithm>
#include <cassert>
#include <cmath>

#include "base/key.h"
#include "base/system.h"
#include "bench/load.h"

namespace tacit::bench {
namespace {

struct TimedSide {
  double seconds, background_cores;
};

TimedSide time_side(const Side& side, const MeasureOptions& options) {
  const LoadMonitor load(options.network ? LoadMonitor::Interrupts::benchmark
                                         : LoadMonitor::Interrupts::background);
  const Timing timing = side();
  return {timing.seconds, load.background_cores(timing.helper_cpu_s)};
}

PairSample measure(const Side& first, const Side& second, const MeasureOptions& options) {
  const TimedSide a = time_side(first, options);
  const TimedSide b = time_side(second, options);
  const double load = std::max(a.background_cores, b.background_cores);
  return {a.seconds / b.seconds, a.seconds, b.seconds, load, load / options.background_cores};
}

double mean_seconds(const std::function<void()>& job, int count) {
  const double begin = monotonic_seconds();
  for (int k = 0; k < count; ++k) job();
  return (monotonic_seconds() - begin) / count;
}

}  // namespace

double median(std::vector<double> values) {
  assert(!values.empty());
  const auto middle = values.begin() + static_cast<std::ptrdiff_t>(values.size() / 2);
  std::nth_element(values.begin(), middle, values.end());
  if (values.size() % 2 == 1) return *middle;
  return (*middle + *std::max_element(values.begin(), middle)) / 2;
}

PairedStats summarize(const std::vector<PairSample>& samples) {
  std::vector<double> ratios, firsts, seconds;
  PairedStats stats;
  for (const PairSample& pair : samples) {
    ratios.push_back(pair.ratio);
    firsts.push_back(pair.first_s);
    seconds.push_back(pair.second_s);
    stats.background_cores = std::max(stats.background_cores, pair.background_cores);
    if (pair.disturbance > 1) ++stats.disturbed;
  }
  // Bootstrap the median with a fixed seed.
  constexpr std::size_t rounds = 4000;
  std::vector<double> medians, resampled(ratios.size());
  for (std::size_t round = 0; round < rounds; ++round) {
    const Key key = Key(1).at(round);
    for (std::size_t k = 0; k < ratios.size(); ++k) resampled[k] = ratios[key.below(ratios.size(), k)];
    medians.push_back(median(resampled));
  }
  std::sort(medians.begin(), medians.end());
  stats.pairs = static_cast<int>(samples.size());
  stats.ratio = median(ratios);
  stats.low = medians[rounds / 40];
  stats.high = medians[rounds - 1 - rounds / 40];
  stats.first_s = median(firsts);
  stats.second_s = median(seconds);
  return stats;
}

PairedStats measure_pairs(const Side& first, const Side& second, const MeasureOptions& options) {
  const auto once = [&] { return measure(first, second, options); };
  for (int k = 0; k < options.warmups; ++k) (void)once();
  std::vector<PairSample> samples;
  for (int k = 0; k < options.pairs; ++k) samples.push_back(least_disturbed(once, options.retries));
  return summarize(samples);
}

int repeats(double once_s, const MeasureOptions& options) {
  const double total_s = options.quick ? 0.004 : 0.2;
  return static_cast<int>(std::clamp(std::ceil(total_s / once_s), 1.0, 1000.0));
}

Side repeated(std::function<void()> job, const MeasureOptions& options) {
  job();
  const int count = repeats(mean_seconds(job, 1), options);
  return [job = std::move(job), count] { return Timing{mean_seconds(job, count)}; };
}

}  // namespace tacit::bench
