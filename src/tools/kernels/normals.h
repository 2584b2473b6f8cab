// Vectorized standard normal samples. Several times faster than Key::normal, but a different sequence.
#pragma once

#include <cstddef>
#include <span>

#include "base/key.h"

namespace tacit::kernels {

inline constexpr std::size_t normals_block = 32;

// Fills `out` with the key's samples, starting at block `first`; sample i is in block i / 32. Uses Box-Muller
// in float32: relative error 1e-6, |x| < 6.7. Bitwise identical across SIMD widths.
void normals(Key key, std::size_t first, std::span<float> out);

}  // namespace tacit::kernels
