// Element-wise losses and their gradients. Bitwise identical across SIMD widths.
#pragma once

#include <cstddef>

namespace tacit::kernels {

// Computes diff = x - center and returns its squared norm.
double squared_error(float center, const float* x, float* diff, std::size_t size);
double squared_error(const float* center, const float* x, float* diff, std::size_t size);

// Replaces each margin z with the gradient -1 / (1 + exp(z)) and returns the sum of ln(1 + exp(-z)). A
// non-finite margin gives NaN.
double logistic(float* z, std::size_t size);

// Computes exp(x) in place for x <= 0.
void exponential(float* x, std::size_t size);

}  // namespace tacit::kernels
