// Dot products with, and sums of, rows scattered over a large table. Tuned for linear models with few
// features and many rows. Bitwise identical across SIMD widths.
#pragma once

#include <cstddef>
#include <span>

namespace tacit::kernels {

// A table row and the offset of its model in a vector of stacked models. The row is zero-padded to a multiple
// of 16 floats and aligned to 64 bytes.
struct SampledRow {
  const float* row;
  std::size_t offset;
  bool first;  // whether this is its model's first row, which overwrites the sum
};

// out[k] = <row k, model of row k>
void margins(std::span<const SampledRow> rows, std::size_t dim, const float* x, float* out);
// Adds factors[k] * row k to its model's slice of `sum`, in order.
void add_rows(std::span<const SampledRow> rows, std::size_t dim, const float* factors, float* sum);

}  // namespace tacit::kernels
