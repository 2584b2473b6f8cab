#include "kernels/low_rank.h"

#include <algorithm>
#include <array>
#include <cmath>

#include "kernels/kernels.h"

namespace tacit::kernels {
namespace {

constexpr std::size_t max_terms = 4;  // the number that `combine` keeps in registers, including the sum

// sum += term(k) for k in [0, count)
template <class TermOf>
void add_terms(float* sum, std::size_t size, std::size_t count, TermOf term) {
  std::array<Term, max_terms> terms{Term{1, {sum, size}}};
  for (std::size_t begin = 0; begin < count; begin += max_terms - 1) {
    const std::size_t batch = std::min(max_terms - 1, count - begin);
    for (std::size_t k = 0; k < batch; ++k) terms[1 + k] = term(begin + k);
    combine(sum, size, {terms.data(), 1 + batch});
  }
}

Buffer row(const float* m, std::size_t i, std::size_t cols) {
  return {const_cast<float*>(m) + i * cols, cols};  // terms are read-only
}

double norm(const float* column, std::size_t size) {
  return std::sqrt(dot(column, column, size));
}

// Removes from column `count` its projections onto the preceding columns.
void project_out(float* columns, std::size_t rows, std::size_t count) {
  float* last = columns + count * rows;
  for (std::size_t c = 0; c < count; ++c) {
    const auto projection = static_cast<float>(dot(columns + c * rows, last, rows));
    add_terms(last, rows, 1, [&](std::size_t) { return Term{-projection, row(columns, c, rows)}; });
  }
}

}  // namespace

void project_left(LowRankShape size, const float* m, const float* right, float* left) {
  for (std::size_t i = 0; i < size.rows; ++i) {
    for (std::size_t c = 0; c < size.rank; ++c) {
      left[c * size.rows + i] = static_cast<float>(dot(m + i * size.cols, right + c * size.cols, size.cols));
    }
  }
}

void project_right(LowRankShape size, const float* m, const float* left, float* right) {
  constexpr std::size_t batch = max_terms - 1;
  std::fill_n(right, size.rank * size.cols, 0.0f);
  for (std::size_t i = 0; i < size.rows; i += batch) {
    for (std::size_t c = 0; c < size.rank; ++c) {
      add_terms(right + c * size.cols, size.cols, std::min(batch, size.rows - i), [&](std::size_t k) {
        return Term{left[c * size.rows + i + k], row(m, i + k, size.cols)};
      });
    }
  }
}

void add_product(const LowRank& factors, float weight, float* m) {
  const LowRankShape size = factors.size;
  for (std::size_t i = 0; i < size.rows; ++i) {
    add_terms(m + i * size.cols, size.cols, size.rank, [&](std::size_t c) {
      return Term{weight * factors.left[c * size.rows + i], row(factors.right, c, size.cols)};
    });
  }
}

void orthonormalize(float* columns, std::size_t rows, std::size_t rank) {
  constexpr double tolerance = 1e-6, epsilon = 1e-8;
  for (std::size_t c = 0; c < rank; ++c) {
    float* column = columns + c * rows;
    const double before = norm(column, rows);
    project_out(columns, rows, c);
    project_out(columns, rows, c);  // reorthogonalize to remove the error from cancellation
    const double after = norm(column, rows);
    if (after <= tolerance * before) {
      std::fill_n(column, rows, 0.0f);
    } else {
      divide(column, rows, static_cast<float>(after + epsilon));
    }
  }
}

}  // namespace tacit::kernels
