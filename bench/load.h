// Background load detection and CPU pinning.
#pragma once

#include <chrono>

namespace tacit::bench {

// Measures CPU use by unrelated processes since construction.
class Load {
 public:
  // Whether interrupt time counts as background load or as part of the benchmark.
  enum class Interrupts : unsigned char { foreign, ours };
  explicit Load(Interrupts interrupts = Interrupts::foreign);
  // Returns the average number of busy cores, excluding this process and `helper_cpu_s` of its helpers.
  [[nodiscard]] double foreign_cores(double peer_cpu_s) const;

 private:
  Interrupts interrupts_;
  std::chrono::steady_clock::time_point began_;
  double busy_s_, own_s_;
};

// Pins this process and its future children to the last `cores` cores until destroyed.
class Pinned {
 public:
  explicit Pinned(int cores);
  ~Pinned();
  Pinned(const Pinned&) = delete;
  Pinned& operator=(const Pinned&) = delete;
};

}  // namespace tacit::bench
