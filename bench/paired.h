// Paired measurement: two sides alternate within one run, so that background load affects both equally.
#pragma once

#include <functional>
#include <vector>

namespace tacit::bench {

// Takes one measurement and returns its time in seconds.
using Side = std::function<double()>;

// Measurement settings.
struct MeasureOptions {
  int pairs = 15;
  int warmups = 2;
  int retries = 5;                // per disturbed pair
  double background_cores = 0.1;  // a pair is disturbed if background load exceeds this many cores
  bool network = false;           // count interrupt time as part of the benchmark
  bool quick = false;             // smoke test; benchmarks also use smaller sizes
};
inline constexpr MeasureOptions quick_options{.pairs = 5, .warmups = 1, .retries = 1, .quick = true};

// The median of first / second over all pairs, its 95% bootstrap interval, and the background load.
struct PairedStats {
  double ratio = 0, low = 0, high = 0;
  double first_s = 0, second_s = 0;  // medians
  double background_cores = 0;       // maximum over the pairs used
  int pairs = 0, disturbed = 0;      // disturbed: pairs used although every retry was disturbed
};

PairedStats measure_pairs(const Side& first, const Side& second, const MeasureOptions& options);

// Returns the median, which for an even count is the mean of the middle two.
double median(std::vector<double> values);

// Calls `work` and returns the average number of cores that were busy meanwhile with anything other than this
// process and its descendants.
double background_cores_during(const std::function<void()>& work, const MeasureOptions& options);

// One pair of measurements.
struct PairSample {
  double ratio = 0, first_s = 0, second_s = 0, background_cores = 0;
  double disturbance = 0;  // relative to the tolerated level
};
PairedStats summarize(const std::vector<PairSample>& samples);

// Returns the first undisturbed result of `measure`, or the least disturbed one after all retries.
template <class Measure>
auto least_disturbed(const Measure& measure, int retries) {
  auto best = measure();
  for (int retry = 0; retry < retries && best.disturbance > 1; ++retry) {
    if (const auto next = measure(); next.disturbance < best.disturbance) best = next;
  }
  return best;
}

// Returns how often to repeat an operation of `once_s` so that background load is measurable.
int repeats(double once_s, const MeasureOptions& options);
// Returns a side that reports the mean time of repeated calls. Calls `job` twice to calibrate.
Side repeated(std::function<void()> job, const MeasureOptions& options);

}  // namespace tacit::bench
