#include "bench/net/shared_limits.h"

#include <algorithm>
#include <array>
#include <atomic>
#include <thread>
#include <vector>

#include "bench/paired.h"
#include "bench/probe.h"
#include "bench/traffic.h"
#include "kernels/ops.h"

namespace tacit::bench {
namespace {

constexpr double probe_duration_s = 0.1;
constexpr int min_rounds = 5;

// A spin barrier for two threads.
class SpinBarrier {
 public:
  void arrive(int thread) {
    const long round = ++arrivals_[static_cast<std::size_t>(thread)].count;
    while (arrivals_[static_cast<std::size_t>(1 - thread)].count.load() < round) std::this_thread::yield();
  }

 private:
  struct alignas(64) Count {
    std::atomic<long> count{0};
  };
  std::array<Count, 2> arrivals_;
};

// Runs `once` repeatedly on two threads and returns the larger of their median times.
template <class Once>
double slower_of_two(double once_s, const Once& once) {
  const int rounds = std::max(min_rounds, static_cast<int>(probe_duration_s / once_s));
  double seconds[2] = {};
  SpinBarrier barrier;
  {
    std::vector<std::jthread> threads;
    for (int thread = 0; thread < 2; ++thread) {
      threads.emplace_back([&, thread] {
        std::vector<double> times;
        for (int round = 0; round < rounds; ++round) {
          barrier.arrive(thread);
          const double begin = monotonic_seconds();
          once(thread, round);
          times.push_back(monotonic_seconds() - begin);
        }
        seconds[thread] = median(times);
      });
    }
  }
  return std::max(seconds[0], seconds[1]);
}

double estimate_seconds(std::size_t bytes) {
  return static_cast<double>(bytes) / 1e10;
}

}  // namespace

double local_update_seconds(std::size_t bytes) {
  Traffic first(bytes / sizeof(float)), second(bytes / sizeof(float));
  return slower_of_two(estimate_seconds(bytes),
                       [&](int thread, int) { (thread == 0 ? first : second).move(Pass::update); });
}

double cross_core_mix_seconds(std::size_t bytes) {
  HugePages pages[] = {HugePages(bytes), HugePages(bytes), HugePages(bytes), HugePages(bytes)};
  const auto buffer = [&](int thread, int which) {
    return Buffer{pages[2 * thread + which].floats(), bytes / sizeof(float)};
  };
  return slower_of_two(estimate_seconds(bytes), [&](int thread, int round) {
    const int now = round % 2;
    const std::array terms = {Term{0.5F, buffer(thread, now)}, Term{0.5F, buffer(1 - thread, now)}};
    host_ops().combine(buffer(thread, 1 - now), terms);
  });
}

}  // namespace tacit::bench
