// Memory bandwidth probes that use the same page size and thread count as the code under test.
#pragma once

#include <cstddef>

#include "base/system.h"

namespace tacit::bench {

// Zero-initialized memory, in huge pages where available.
class HugePages {
 public:
  explicit HugePages(std::size_t bytes);

  [[nodiscard]] float* floats() const { return reinterpret_cast<float*>(memory_.get()); }
  [[nodiscard]] std::size_t count() const { return bytes_ / sizeof(float); }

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
