// Quantization to small integer multiples ("codes") of a step, and their bit packing. Bitwise identical
// across SIMD widths.
#pragma once

#include <cstddef>
#include <cstdint>

#include "base/key.h"
#include "kernels/buffer.h"

namespace tacit::kernels {

using Codes = std::span<std::int8_t>;
using ConstCodes = std::span<const std::int8_t>;

// Returns max |x|. The result is not finite if any element is not.
float max_abs(ConstVec x);

// codes[i] = x[i] / step, rounded to nearest with ties to even and clamped to +-127. A nonempty `residual`
// receives x - step * codes and may alias x.
void round_nearest(ConstVec x, float step, Codes codes, Vec residual);

struct StochasticRounding {
  float step;          // the value of code 1
  float inverse_step;  // 1 / step
  int levels;          // the largest code
  Key key;             // element i is rounded using key.bits16(first + i)
  std::size_t first;
};
// |codes[i]| = min(levels, floor(inverse_step * |x[i]| + bits16 / 65536)), with the sign of x[i]. `residual`
// is as in `round_nearest`.
void round_stochastic(ConstVec x, const StochasticRounding& params, Codes codes, Vec residual);

// out[i] += weight * (step * codes[i])
void add_codes(ConstCodes codes, float step, float weight, Vec out);

// Returns the minimum of 0 and all codes.
int min_code(ConstCodes codes);

constexpr std::size_t packed_bytes(std::size_t count, int bits) {
  return (count * static_cast<std::size_t>(bits) + 7) / 8;
}

// Packs two's complement codes of 2 to 8 bits, least significant bit first. The last byte is padded with
// zeros.
void pack_codes(ConstCodes codes, int bits, std::byte* out);
void unpack_codes(const std::byte* packed, int bits, Codes codes);

}  // namespace tacit::kernels
