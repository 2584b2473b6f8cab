// Per-sign sums and sign bit packing, least significant bit first. Both zeros count as positive and NaN as
// negative. Bitwise identical across SIMD widths.
#pragma once

#include <cstddef>

#include "kernels/buffer.h"

namespace tacit::kernels {

struct SignSums {
  double positive = 0, negative = 0;
  std::size_t positives = 0;  // number of positive elements
};

// Both functions sum with TreeSum.
SignSums sums_by_sign(ConstVec x);
double absolute_sum(ConstVec x);

// x[i] += x[i] >= 0 ? positive : negative
void add_by_sign(Vec x, float positive, float negative);

// Sets bit first + i to x[i] >= 0. Preserves the bits before `first` and clears the rest of the last byte.
// Returns absolute_sum(x).
double pack_and_sum(ConstVec x, std::byte* bits, std::size_t first);
// Sets the same bits as `pack_and_sum` and leaves the compression error: x[i] -= x[i] >= 0 ? scale : -scale.
void extract_signs(Vec x, float scale, std::byte* bits, std::size_t first);
// out[i] += bit first + i ? step : -step
void add_signs(const std::byte* bits, std::size_t first, float step, Vec out);

}  // namespace tacit::kernels
