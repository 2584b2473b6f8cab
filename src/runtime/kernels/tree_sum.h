// Deterministic summation.
#pragma once

#include <array>
#include <cstddef>

namespace tacit::kernels {

// Pairwise summation of blocks. Each block is summed in double as 16 interleaved partial sums, which are then
// added in order. Block sums are combined in a binary tree, in which an unpaired sum moves up unchanged. The
// result is therefore bitwise identical for any SIMD width, thread count or device.
class TreeSum {
 public:
  static constexpr std::size_t block = 4096;

  // Adds the sum of the next block.
  void add(double sum) {
    for (std::size_t pairs = count_++; pairs % 2 == 1; pairs /= 2) sum = pending_[--height_] + sum;
    pending_[height_++] = sum;
  }

  [[nodiscard]] double total() const {
    if (height_ == 0) return 0;
    double sum = pending_[height_ - 1];
    for (std::size_t k = height_ - 1; k-- > 0;) sum = pending_[k] + sum;
    return sum;
  }

 private:
  std::array<double, 64> pending_;  // unpaired subtree sums, largest subtree first
  std::size_t height_ = 0, count_ = 0;
};

}  // namespace tacit::kernels
