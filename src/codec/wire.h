// Helpers shared by codecs: message validation and error-feedback accumulation.
#pragma once

#include <cmath>
#include <limits>
#include <string_view>

#include "base/bytes.h"
#include "codec/codec.h"
#include "math/kernels.h"

namespace tacit::codec {

inline void expect_bytes(std::string_view codec, ByteView message, std::size_t bytes) {
  if (message.size() != bytes) fail("{}: a message must have {} bytes, got {}", codec, bytes, message.size());
}

// Converts a scale to float. A non-finite value becomes NaN, which decoders reject.
inline float scale_to_send(double value) {
  return std::isfinite(value) ? static_cast<float>(value) : std::numeric_limits<float>::quiet_NaN();
}

inline void expect_scale(std::string_view codec, float scale) {
  if (std::isfinite(scale) && scale >= 0) return;
  fail("{}: a scale must be finite and at least 0, got {}", codec, scale);
}

// Returns a slice of the vector to encode. With error feedback, first accumulates the input into the
// residual.
inline ConstVec taken(const Source& v, std::size_t first, std::size_t count) {
  const ConstVec fresh = v.fresh.subspan(first, count);
  if (v.memory.empty()) return fresh;
  const Vec memory = v.memory.subspan(first, count);
  kernels::refresh(memory.data(), fresh.data(), count, v.fade);
  return memory;
}

}  // namespace tacit::codec
