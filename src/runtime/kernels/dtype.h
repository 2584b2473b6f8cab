// The element type of a transfer. Buffers in memory are always float32.
#pragma once

#include <cstddef>

namespace tacit {

enum class DType : unsigned char { float32, bf16, fp16 };

constexpr std::size_t element_size(DType dtype) {
  return dtype == DType::float32 ? 4 : 2;
}

}  // namespace tacit
