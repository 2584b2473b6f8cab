#include "bench/net/crossing.h"

#include <algorithm>
#include <array>
#include <atomic>

#include <thread>
#include <vector>

#include "bench/duel.h"
#include "bench/probe.h"
#include "bench/traffic.h"
#include "math/ops.h"

namespace tacit::bench {
namespace {



constexpr double probed_s = 0.1;
constexpr int fewest = 5;


// A spin barrier for two threads.
class Meeting {
 public:
  void come(int me) {
    const long round = ++came_[static_cast<std::size_t>(me)].count;
    while (came_[static_cast<std::size_t>(1 - me)].count.load() < round) std::this_thread::yield();
  }

 private:
  struct alignas(64) Count {
    std::atomic<long> count{0};
  };
  std::array<Count, 2> came_;
};

// Runs `once` repeatedly on two threads and returns the larger of their median times.
template <class Once>
double slower_of_two(double once_s, const Once& once) {
  const int rounds = std::max(fewest, static_cast<int>(probed_s / once_s));
  double seconds[2] = {};
  Meeting meeting;
  {
    std::vector<std::jthread> threads;
    for (int me = 0; me < 2; ++me) {
      threads.emplace_back([&, me] {
        std::vector<double> times;
        for (int round = 0; round < rounds; ++round) {
          meeting.come(me);
          const double begin = seconds_now();
          once(me, round);
          times.push_back(seconds_now() - begin);
        }
        seconds[me] = median(times);
      });
    }
  }
  return std::max(seconds[0], seconds[1]);
}

double guess_s(std::size_t bytes) {
  return static_cast<double>(bytes) / 1e10;
}

}  // namespace

double updating_s(std::size_t bytes) {
  Traffic first(bytes / sizeof(float)), second(bytes / sizeof(float));
  return slower_of_two(guess_s(bytes), [&](int me, int) { (me == 0 ? first : second).move(Pass::update); });
}

double hearing_s(std::size_t bytes) {
  Pages pages[] = {Pages(bytes), Pages(bytes), Pages(bytes), Pages(bytes)};
  const auto buffer = [&](int me, int which) {
    return Buffer{pages[2 * me + which].floats(), bytes / sizeof(float)};
  };
  return slower_of_two(guess_s(bytes), [&](int me, int round) {
    const int now = round % 2;
    const std::array terms = {Term{0.5F, buffer(me, now)}, Term{0.5F, buffer(1 - me, now)}};
    host_ops().combine(buffer(me, 1 - now), terms);
  });
}

}  // namespace tacit::bench
