// Selection by threshold or by rank. Bitwise identical across SIMD widths.
#pragma once

#include <bit>
#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "kernels/tree_sum.h"

namespace tacit::kernels {

// The bit pattern of |x|, which is ordered like |x|. NaN compares above infinity.
using Magnitude = std::int32_t;
inline constexpr Magnitude no_threshold = -1;

inline Magnitude magnitude(float x) {
  return std::bit_cast<Magnitude>(x) & 0x7fffffff;
}

// Selected elements in index order. Only the first `count` entries of both vectors are valid.
struct Selection {
  std::vector<std::uint32_t> indices;
  std::vector<float> values;
  std::size_t count = 0;

  // Makes room for `capacity` entries plus one SIMD vector, because the last store is always full-width.
  void reserve(std::size_t capacity);
};

// The half-open range [begin, end).
struct IndexRange {
  std::size_t begin, end;
};

// Appends the elements whose magnitude exceeds `threshold`. The selection must have room for the whole range.
void select_above(const float* v, IndexRange range, Magnitude threshold, Selection& selection);

// Error feedback: computes residual = input + decay * residual, selects from it and zeroes the selected
// elements.
struct ErrorFeedback {
  const float* input;
  float* residual;
  float decay;
};
void extract_above(const ErrorFeedback& v, IndexRange range, Magnitude threshold, Selection& selection);

// The n-th largest magnitude (n starts at 1) and how many elements with exactly that magnitude are in the top
// n.
struct Cutoff {
  Magnitude magnitude;
  std::size_t ties;
};
Cutoff nth_largest(std::span<const float> values, std::size_t n);

// Sums of x - center and of its square. If the center is one of the values, the variance has double precision
// regardless of the mean, and is exactly zero for constant input.
struct Moments {
  double center = 0;
  std::size_t count = 0;
  TreeSum sums, squares;

  [[nodiscard]] double mean() const;
  [[nodiscard]] double stddev() const;  // divides by count, not count - 1
};
// Accumulates `v`. The current count must be a multiple of TreeSum::block.
void add_moments(const float* v, std::size_t size, Moments& moments);

}  // namespace tacit::kernels
