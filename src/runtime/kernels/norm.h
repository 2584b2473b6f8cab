#pragma once

#include <span>

namespace tacit::kernels {

// Returns the sum of squares to about six digits, at the speed of memory. Unlike dot(), it overflows like
// float.
double approximate_squared_norm(std::span<const float> values);

}  // namespace tacit::kernels
