// SIMD kernels for host memory, dispatched at run time. Bitwise identical across SIMD widths.
#pragma once

#include <cstddef>
#include <span>

#include "kernels/ops.h"

namespace tacit::kernels {

void combine(float* out, std::size_t size, std::span<const Term> terms);
void add(float* sum, const float* x, std::size_t size);
// residual = input + decay * residual
void accumulate_residual(float* residual, const float* input, std::size_t size, float decay);
// Sums `inputs` in order, divides by their count and stores the result in each of `outputs`, which may alias
// inputs.
void mean(std::span<const Buffer> inputs, std::span<const Buffer> outputs);
void divide(float* x, std::size_t size, float divisor);
double dot(const float* a, const float* b, std::size_t size);
double squared_distance(const float* a, const float* b, std::size_t size);
bool all_finite(const float* a, std::size_t size);
void second_moment(float* v, const float* g, std::size_t size, float decay);
void adam_direction(float* out, const float* m, const float* v, std::size_t size, AdamScale scale);

}  // namespace tacit::kernels
