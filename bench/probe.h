// Memory bandwidth probes that use the same page size and cores as the code under test.
#pragma once

#include <cstddef>
#include <span>

#include "data/memory.h"

namespace tacit::bench {

// Pins this process and its future children to the last `count` cores until destroyed.
class ScopedAffinity {
 public:
  explicit ScopedAffinity(int count);
  ~ScopedAffinity();
  ScopedAffinity(const ScopedAffinity&) = delete;
  ScopedAffinity& operator=(const ScopedAffinity&) = delete;
};

// Zero-initialized memory, in huge pages where available.
class HugePages {
 public:
  explicit HugePages(std::size_t bytes);

  [[nodiscard]] std::span<float> floats() const {
    return {reinterpret_cast<float*>(memory_.get()), bytes_ / sizeof(float)};
  }

 private:
  std::size_t bytes_;
  Memory memory_;
};

// Times passes over buffers of `bytes` each, split evenly across threads. Methods return seconds per pass.
class BandwidthProbe {
 public:
  BandwidthProbe(std::size_t bytes, int threads);

  // Reads one buffer.
  double read_s();
  // Reads one buffer and writes another.
  double copy_s();
  // Reads and writes each of two buffers.
  double update_two_s();

 private:
  template <class Pass>
  double timed(Pass pass);

  int threads_;
  HugePages first_, second_;
};

}  // namespace tacit::bench
