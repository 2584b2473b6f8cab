// Low-rank matrix factorization. Bitwise identical across SIMD widths.
#pragma once

#include <cstddef>

namespace tacit::kernels {

// The dimensions of a factored rows x cols matrix.
struct LowRankShape {
  std::size_t rows, cols, rank;
};

// The product left * right^T. Both factors are column-major.
struct LowRank {
  LowRankShape size;
  const float* left;   // rows x rank
  const float* right;  // cols x rank
};

// left = m * right, accumulated in double. `m` is row-major in all of these functions.
void project_left(LowRankShape size, const float* m, const float* right, float* left);
// right = m^T * left, accumulated in row order.
void project_right(LowRankShape size, const float* m, const float* left, float* right);
// m += weight * left * right^T
void add_product(const LowRank& factors, float weight, float* m);
// Orthonormalizes the columns in order (Gram-Schmidt). A column that depends linearly on earlier ones, up to
// rounding, becomes zero.
void orthonormalize(float* columns, std::size_t rows, std::size_t rank);

}  // namespace tacit::kernels
