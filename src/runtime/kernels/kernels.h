// SIMD kernels for host memory, dispatched at run time. Bitwise identical across SIMD widths.
// The other kernels in kernels.cpp are declared in ops.h.
#pragma once

#include <cstddef>

#include "kernels/ops.h"

namespace tacit::kernels {

// sum += weight * x
void add_scaled(float* sum, float weight, const float* x, std::size_t size);
// residual = input + decay * residual
void accumulate_residual(float* residual, const float* input, std::size_t size, float decay);
void divide(float* x, std::size_t size, float divisor);
double dot(const float* a, const float* b, std::size_t size);

}  // namespace tacit::kernels
