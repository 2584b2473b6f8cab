// Bit packing of small integers. Bitwise identical across SIMD widths.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

namespace tacit::kernels {

using Codes = std::span<std::int8_t>;
using ConstCodes = std::span<const std::int8_t>;

constexpr std::size_t packed_bytes(std::size_t count, int bits) {
  return (count * static_cast<std::size_t>(bits) + 7) / 8;
}

// Packs two's complement codes of 2 to 8 bits, least significant bit first. The last byte is padded with
// zeros.
void pack_codes(ConstCodes codes, int bits, std::byte* out);
void unpack_codes(const std::byte* packed, int bits, Codes codes);

}  // namespace tacit::kernels
