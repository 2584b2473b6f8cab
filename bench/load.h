// Background load detection and CPU pinning.
#pragma once

#include <chrono>

namespace tacit::bench {

// Measures CPU use by unrelated processes since construction.
class LoadMonitor {
 public:
  // Whether interrupt time counts as background load or as part of the benchmark.
  enum class Interrupts : unsigned char { background, benchmark };
  explicit LoadMonitor(Interrupts interrupts = Interrupts::background);
  // Returns the average number of busy cores, excluding this process and `helper_cpu_s` of its helpers.
  [[nodiscard]] double background_cores(double helper_cpu_s) const;

 private:
  Interrupts interrupts_;
  std::chrono::steady_clock::time_point start_;
  double busy_s_, own_s_;
};

// Pins this process and its future children to the last `cores` cores until destroyed.
class ScopedAffinity {
 public:
  explicit ScopedAffinity(int cores);
  ~ScopedAffinity();
  ScopedAffinity(const ScopedAffinity&) = delete;
  ScopedAffinity& operator=(const ScopedAffinity&) = delete;
};

}  // namespace tacit::bench
