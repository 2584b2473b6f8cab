// Decodes sorted integers that are stored with Elias-Fano coding.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <span>

namespace tacit::kernels {

// `capacity` fields with the low bits of each integer, followed by a bitmap that extends to the end of
// `bytes`. Integer i sets bit i + (integer >> low_bits) of the bitmap. Bits are numbered from the least
// significant.
struct EliasFano {
  std::span<const std::byte> bytes;
  std::size_t capacity;
  int low_bits;  // at most 24
};

// Yields one integer per set bit of the bitmap, a block at a time. Any bitmap is safe to decode, but it may
// yield integers that are not sorted, or more than `capacity` of them.
class EliasFanoDecoder {
 public:
  explicit EliasFanoDecoder(const EliasFano& code) : code_(code), byte_(code.capacity * code.low_bits / 8) {}

  [[nodiscard]] bool is_done() const { return byte_ == code_.bytes.size(); }
  // Returns the next block, which may be empty. It is valid until the next call.
  std::span<const std::uint32_t> next();
  // Returns the number of integers so far.
  [[nodiscard]] std::size_t count() const { return count_; }

 private:
  static constexpr std::size_t block_bytes = 128;
  static constexpr std::size_t padding = 16;  // the last store is always full-width

  EliasFano code_;
  std::size_t byte_, count_ = 0;
  std::array<std::uint32_t, 8 * block_bytes + padding> block_;
};

}  // namespace tacit::kernels
