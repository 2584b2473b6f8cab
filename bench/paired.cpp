#include "bench/paired.h"

#include <sys/resource.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <filesystem>
#include <fstream>
#include <string>

#include "base/key.h"
#include "base/system.h"

namespace tacit::bench {
namespace {

// Returns the CPU time of the thread whose directory in /proc is `thread`. The nanosecond counter is more
// precise than the ticks in `stat`.
double thread_cpu_s(const std::filesystem::path& thread) {
  double nanoseconds = 0;
  std::ifstream(thread / "schedstat") >> nanoseconds;
  return 1e-9 * nanoseconds;
}

// Returns the CPU time of the ksoftirqd threads, which handle deferred interrupts.
double interrupt_threads_s() {
  static const auto threads = [] {
    std::vector<std::filesystem::path> found;
    std::error_code ignored;
    for (const auto& process : std::filesystem::directory_iterator("/proc", ignored)) {
      std::string name;
      std::ifstream(process.path() / "comm") >> name;
      if (name.starts_with("ksoftirqd/")) found.push_back(process.path());
    }
    return found;
  }();
  double sum = 0;
  for (const auto& thread : threads) sum += thread_cpu_s(thread);
  return sum;
}

// Returns the sum of user, nice, system and steal time, and optionally irq and softirq time, in /proc/stat.
double busy_s(bool with_interrupts) {
  std::ifstream file("/proc/stat");
  std::string word;
  file >> word;
  std::array<double, 8> ticks{};
  for (double& tick : ticks) file >> tick;
  const double working = ticks[0] + ticks[1] + ticks[2] + ticks[7];
  const auto ticks_per_second = static_cast<double>(sysconf(_SC_CLK_TCK));
  if (!with_interrupts) return working / ticks_per_second - interrupt_threads_s();
  return (working + ticks[5] + ticks[6]) / ticks_per_second;
}

// Returns the CPU time of RUSAGE_SELF, or of the terminated children with RUSAGE_CHILDREN.
double used_cpu_s(int who) {
  rusage used{};
  getrusage(who, &used);
  return static_cast<double>(used.ru_utime.tv_sec + used.ru_stime.tv_sec) +
         1e-6 * static_cast<double>(used.ru_utime.tv_usec + used.ru_stime.tv_usec);
}

// Returns the CPU time of the live descendants of a process, and of the process itself unless it is "self".
double process_tree_cpu_s(const std::string& pid) {
  double sum = 0;
  std::error_code ignored;
  for (const auto& thread : std::filesystem::directory_iterator("/proc/" + pid + "/task", ignored)) {
    if (pid != "self") sum += thread_cpu_s(thread.path());
    std::ifstream children(thread.path() / "children");
    for (std::string child; children >> child;) sum += process_tree_cpu_s(child);
  }
  return sum;
}

PairSample measure_pair(const Side& first, const Side& second, const MeasureOptions& options) {
  double first_s = 0, second_s = 0;
  const double first_load = background_cores_during([&] { first_s = first(); }, options);
  const double second_load = background_cores_during([&] { second_s = second(); }, options);
  const double load = std::max(first_load, second_load);
  return {first_s / second_s, first_s, second_s, load, load / options.background_cores};
}

double mean_seconds(const std::function<void()>& job, int count) {
  const double begin = monotonic_seconds();
  for (int k = 0; k < count; ++k) job();
  return (monotonic_seconds() - begin) / count;
}

}  // namespace

double median(std::vector<double> values) {
  std::ranges::sort(values);
  return (values[(values.size() - 1) / 2] + values[values.size() / 2]) / 2;
}

double background_cores_during(const std::function<void()>& work, const MeasureOptions& options) {
  const auto descendants_s = [] { return process_tree_cpu_s("self") + used_cpu_s(RUSAGE_CHILDREN); };
  const auto others_s = [&] { return busy_s(!options.network) - used_cpu_s(RUSAGE_SELF); };
  const double descendants_before_s = descendants_s();
  const double begin = monotonic_seconds(), others_before_s = others_s();
  work();
  const double elapsed_s = monotonic_seconds() - begin, others_used_s = others_s() - others_before_s;
  return std::max(0.0, (others_used_s - (descendants_s() - descendants_before_s)) / elapsed_s);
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
  const auto once = [&] { return measure_pair(first, second, options); };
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
  return [job = std::move(job), count] { return mean_seconds(job, count); };
}

}  // namespace tacit::bench
