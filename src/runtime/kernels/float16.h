// Conversion to and from little-endian bf16 and fp16. Bitwise identical across SIMD widths.
#pragma once

#include <cstddef>

#include "kernels/dtype.h"

namespace tacit::kernels {

// Rounds to nearest, ties to even. bf16 overflows to infinity; fp16 clips to +-65504 and preserves
// subnormals. NaNs become quiet NaNs.
void pack(DType dtype, const float* from, std::size_t size, std::byte* to);
void unpack(DType dtype, const std::byte* from, std::size_t size, float* to);
// Rounds in place, equivalent to `pack` followed by `unpack`. Does nothing for float32.
void round(DType dtype, float* x, std::size_t size);

}  // namespace tacit::kernels
