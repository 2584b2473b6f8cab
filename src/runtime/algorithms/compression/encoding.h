// Helpers shared by codecs: message validation and error feedback.
#pragma once

#include <cmath>
#include <limits>
#include <string_view>

#include "algorithms/compression/codec.h"
#include "base/bytes.h"
#include "kernels/kernels.h"

namespace tacit::codec {

// Reads the `error_decay` argument and returns a codec with error feedback, for the caller to complete.
inline std::unique_ptr<CodecConfig> biased_codec(Args& args, double default_decay = 1) {
  auto codec = std::make_unique<CodecConfig>();
  codec->needs_error_feedback = true;
  codec->error_decay =
      args.number("error_decay", default_decay, "Factor applied to the error-feedback residual in each round",
                  positive_fraction());
  return codec;
}

inline void expect_bytes(std::string_view codec, ByteView message, std::size_t bytes) {
  if (message.size() != bytes) fail("{}: a message must have {} bytes, got {}", codec, bytes, message.size());
}

// Converts a scale to float. A non-finite value becomes NaN, which decoders reject.
inline float encode_scale(double value) {
  return std::isfinite(value) ? static_cast<float>(value) : std::numeric_limits<float>::quiet_NaN();
}

inline void expect_scale(std::string_view codec, float scale) {
  if (std::isfinite(scale) && scale >= 0) return;
  fail("{}: a scale must be finite and at least 0, got {}", codec, scale);
}

// Returns a slice of the vector to encode. With error feedback, first accumulates the input into the
// residual.
inline ConstVec accumulate_input(const CodecInput& v, std::size_t first, std::size_t count) {
  const ConstVec input = v.input.subspan(first, count);
  if (v.residual.empty()) return input;
  const Vec residual = v.residual.subspan(first, count);
  kernels::accumulate_residual(residual.data(), input.data(), count, v.decay);
  return residual;
}

// Returns the vector to encode. With error feedback this is the residual, to which the input must already
// have been added.
inline ConstVec compensated_input(const CodecInput& v) {
  return v.residual.empty() ? v.input : v.residual;
}

}  // namespace tacit::codec
