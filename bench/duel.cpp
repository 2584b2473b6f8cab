#include "base/system.h"
#include "bench/duel.h"

#include <algorithm>
#include <cassert>
#include <cmath>

#include "base/key.h"
#include "bench/load.h"

namespace tacit::bench {
namespace {


struct Watched {
  double seconds, foreign_cores;
};

Watched watch(const Side& side, const Effort& effort) {
  const Load load(effort.network ? Load::Interrupts::ours : Load::Interrupts::foreign);
  const Timing timing = side();
  return {timing.seconds, load.foreign_cores(timing.peer_cpu_s)};
}

PairSample measure(const Side& first, const Side& second, const Effort& effort) {
  const Watched a = watch(first, effort);
  const Watched b = watch(second, effort);
  const double load = std::max(a.foreign_cores, b.foreign_cores);
  return {a.seconds / b.seconds, a.seconds, b.seconds, load, load / effort.foreign_cores};
}


double mean_seconds(const std::function<void()>& job, int count) {
  const double begin = seconds_now();
  for (int k = 0; k < count; ++k) job();
  return (seconds_now() - begin) / count;
}

}  // namespace

double median(std::vector<double> values) {
  assert(!values.empty());
  const auto middle = values.begin() + static_cast<std::ptrdiff_t>(values.size() / 2);
  std::nth_element(values.begin(), middle, values.end());
  if (values.size() % 2 == 1) return *middle;
  return (*middle + *std::max_element(values.begin(), middle)) / 2;
}


Verdict summarize(const std::vector<PairSample>& samples) {
  std::vector<double> ratios, firsts, seconds;
  Verdict verdict;
  for (const PairSample& pair : samples) {
    ratios.push_back(pair.ratio);
    firsts.push_back(pair.first_s);
    seconds.push_back(pair.second_s);
    verdict.foreign_cores = std::max(verdict.foreign_cores, pair.background_cores);
    if (pair.disturbance > 1) ++verdict.disturbed;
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
  verdict.pairs = static_cast<int>(samples.size());
  verdict.ratio = median(ratios);
  verdict.low = medians[rounds / 40];
  verdict.high = medians[rounds - 1 - rounds / 40];
  verdict.first_s = median(firsts);
  verdict.second_s = median(seconds);
  return verdict;
}

Verdict duel(const Side& first, const Side& second, const Effort& effort) {
  const auto once = [&] { return measure(first, second, effort); };
  for (int k = 0; k < effort.warm_ups; ++k) (void)once();
  std::vector<PairSample> samples;
  for (int k = 0; k < effort.pairs; ++k) samples.push_back(least_disturbed(once, effort.retries));
  return summarize(samples);
}

int repeats(double once_s, const Effort& effort) {
  const double total_s = effort.quick ? 0.004 : 0.2;
  return static_cast<int>(std::clamp(std::ceil(total_s / once_s), 1.0, 1000.0));
}

Side repeated(std::function<void()> job, const Effort& effort) {
  job();
  const int count = repeats(mean_seconds(job, 1), effort);
  return [job = std::move(job), count] { return Timing{mean_seconds(job, count)}; };
}

}  // namespace tacit::bench
