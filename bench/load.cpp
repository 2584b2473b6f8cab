#include "bench/load.h"

#include <sched.h>
#include <sys/resource.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <filesystem>
#include <fstream>
#include <string>
#include <thread>
#include <vector>

namespace tacit::bench {
namespace {

// Returns the CPU time of the ksoftirqd threads, which handle deferred interrupts.
double interrupt_threads_s() {
  static const auto files = [] {
    std::vector<std::filesystem::path> found;
    std::error_code none;
    for (const auto& process : std::filesystem::directory_iterator("/proc", none)) {
      std::string name;
      std::ifstream(process.path() / "comm") >> name;
      if (name.starts_with("ksoftirqd/")) found.push_back(process.path() / "schedstat");
    }
    return found;
  }();
  double nanoseconds = 0;
  for (const auto& file : files) {
    double one = 0;
    if (std::ifstream(file) >> one) nanoseconds += one;
  }
  return nanoseconds * 1e-9;
}

// Returns the sum of user, nice, system, irq, softirq and steal time in /proc/stat.
double busy_s(LoadMonitor::Interrupts interrupts) {
  std::ifstream file("/proc/stat");
  std::string word;
  file >> word;
  std::array<double, 8> ticks{};
  for (double& tick : ticks) file >> tick;
  const double working = ticks[0] + ticks[1] + ticks[2] + ticks[7];
  const auto ticks_per_second = static_cast<double>(sysconf(_SC_CLK_TCK));
  if (interrupts == LoadMonitor::Interrupts::benchmark)
    return working / ticks_per_second - interrupt_threads_s();
  return (working + ticks[5] + ticks[6]) / ticks_per_second;
}

double seconds(const timeval& time) {
  return static_cast<double>(time.tv_sec) + 1e-6 * static_cast<double>(time.tv_usec);
}

double own_s() {
  rusage used{};
  getrusage(RUSAGE_SELF, &used);
  return seconds(used.ru_utime) + seconds(used.ru_stime);
}

int cores() {
  return static_cast<int>(std::max(1U, std::thread::hardware_concurrency()));
}

void set_affinity(int first, int last) {
  cpu_set_t allowed;
  CPU_ZERO(&allowed);
  for (int core = first; core < last; ++core) CPU_SET(static_cast<unsigned>(core), &allowed);
  sched_setaffinity(0, sizeof allowed, &allowed);
}

}  // namespace

LoadMonitor::LoadMonitor(Interrupts interrupts)
    : interrupts_(interrupts),
      start_(std::chrono::steady_clock::now()),
      busy_s_(busy_s(interrupts)),
      own_s_(own_s()) {}

double LoadMonitor::background_cores(double helper_cpu_s) const {
  const std::chrono::duration<double> elapsed = std::chrono::steady_clock::now() - start_;
  const double background = busy_s(interrupts_) - busy_s_ - (own_s() - own_s_) - helper_cpu_s;
  return std::max(0.0, background / elapsed.count());
}

ScopedAffinity::ScopedAffinity(int count) {
  set_affinity(std::max(0, cores() - count), cores());
}

ScopedAffinity::~ScopedAffinity() {
  set_affinity(0, cores());
}

}  // namespace tacit::bench
