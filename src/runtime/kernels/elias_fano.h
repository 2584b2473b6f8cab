// Decodes sorted integers that are stored with Elias-Fano coding.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

namespace tacit::kernels {

// `capacity` fields with the low bits of each integer, followed by a bitmap that extends to the end of
// `bytes`. Integer i sets bit i + (integer >> low_bits) of the bitmap. Bits are numbered from the least
// significant.
struct EliasFano {
  std::span<const std::byte> bytes;
  std::size_t capacity;
  int low_bits;  // at most 24
};

// Returns one integer per set bit of the bitmap, in `storage`, which grows as needed. Any bitmap is safe to
// decode, but it may yield integers that are not sorted, or more than `capacity` of them.
std::span<const std::uint32_t> decode(const EliasFano& code, std::vector<std::uint32_t>& storage);

}  // namespace tacit::kernels
