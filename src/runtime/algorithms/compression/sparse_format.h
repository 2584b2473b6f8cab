// The message layout of the `sparse` codec, as specified in docs/reference/wire-format.md.
#pragma once

#include <algorithm>
#include <bit>
#include <cstddef>
#include <span>

namespace tacit::codec::sparse {

inline constexpr std::size_t max_chunk_size = 65536;
inline constexpr std::size_t header_bytes = 3;
inline constexpr std::size_t level_bytes = 2;  // bf16
inline constexpr std::size_t max_levels = 8;

// The contents of the message header.
struct Setting {
  std::size_t entries;  // per max_chunk_size elements
  int bits;             // per value
};

// Returns the largest n in [1, high] that satisfies the monotonic predicate `fits`, or 0 if there is none.
template <class Predicate>
std::size_t largest_fitting(std::size_t high, Predicate fits) {
  std::size_t n = 0;
  for (std::size_t step = std::bit_floor(high); step > 0; step /= 2) {
    if (n + step <= high && fits(n + step)) n += step;
  }
  return n;
}

// The bit layout of a chunk's entries. There are `capacity` fields, each with a value and the low bits of its
// index. A bitmap follows, in which entry i sets bit i + (index >> low_bits) (Elias-Fano coding). The number
// of set bits is the number of fields in use. A dense payload has one value per element and no indices.
struct Payload {
  std::size_t capacity;
  int value_bits, low_bits;
  std::size_t bitmap_bits;

  static Payload dense(std::size_t size, int bits) { return {size, bits, 0, 0}; }
  static Payload indexed(std::size_t size, std::size_t capacity, int bits) {
    const int low_bits = static_cast<int>(std::bit_width(size / capacity)) - 1;
    return {capacity, bits, low_bits, capacity + ((size - 1) >> low_bits)};
  }

  [[nodiscard]] bool is_dense() const { return bitmap_bits == 0; }
  [[nodiscard]] int field_bits() const { return value_bits + low_bits; }
  [[nodiscard]] std::size_t bitmap_start() const { return capacity * field_bits(); }
  [[nodiscard]] std::size_t bytes() const { return (bitmap_start() + bitmap_bits + 7) / 8; }
};

// The layout of one chunk: its magnitude levels, a fallback flag if the payload is dense, and the payload.
struct ChunkFormat {
  std::size_t size, levels;
  Payload payload;

  static ChunkFormat of(std::size_t size, Setting setting) {
    const std::size_t k =
        std::max<std::size_t>(1, (size * setting.entries + max_chunk_size / 2) / max_chunk_size);
    // With few entries, a full set of levels would cost more than one bit per entry.
    const std::size_t levels =
        std::min(std::size_t{1} << (setting.bits - 1), std::max<std::size_t>(2, k / 16));
    return {size, levels,
            k == size ? Payload::dense(size, setting.bits) : Payload::indexed(size, k, setting.bits)};
  }

  // Returns the indexed payload that replaces a dense one, which cannot represent zeros, in the same space.
  [[nodiscard]] Payload fallback() const {
    const auto indexed = [&](std::size_t k) { return Payload::indexed(size, k, payload.value_bits); };
    return indexed(
        largest_fitting(size, [&](std::size_t k) { return indexed(k).bytes() <= payload.bytes(); }));
  }

  [[nodiscard]] std::size_t flag_offset() const { return levels * level_bytes; }
  [[nodiscard]] std::size_t payload_offset() const { return flag_offset() + (payload.is_dense() ? 1 : 0); }
  [[nodiscard]] std::size_t bytes() const { return payload_offset() + payload.bytes(); }
};

// The division of a vector into chunks. The first chunks are one element longer than the rest.
class MessageFormat {
 public:
  MessageFormat(std::size_t elements, Setting setting)
      : elements_(elements), setting_(setting), chunks_((elements + max_chunk_size - 1) / max_chunk_size) {
    if (chunks_ == 0) return;
    long_chunks_ = elements % chunks_;
    short_ = ChunkFormat::of(elements / chunks_, setting);
    long_ = ChunkFormat::of(elements / chunks_ + 1, setting);
  }

  [[nodiscard]] std::size_t elements() const { return elements_; }
  [[nodiscard]] Setting setting() const { return setting_; }
  [[nodiscard]] std::size_t chunks() const { return chunks_; }
  [[nodiscard]] std::size_t long_chunks() const { return long_chunks_; }
  [[nodiscard]] const ChunkFormat& chunk(std::size_t c) const { return c < long_chunks_ ? long_ : short_; }
  [[nodiscard]] std::size_t first_element(std::size_t c) const {
    return c * short_.size + std::min(c, long_chunks_);
  }
  [[nodiscard]] std::size_t first_byte(std::size_t c) const {
    const std::size_t longer = std::min(c, long_chunks_);
    return header_bytes + longer * long_.bytes() + (c - longer) * short_.bytes();
  }
  [[nodiscard]] std::size_t bytes() const { return first_byte(chunks_); }
  // Returns the part of a message that holds chunk `c`.
  template <class Byte>
  [[nodiscard]] std::span<Byte> bytes_of(std::size_t c, std::span<Byte> message) const {
    return message.subspan(first_byte(c), chunk(c).bytes());
  }

 private:
  std::size_t elements_;
  Setting setting_;
  std::size_t chunks_, long_chunks_ = 0;
  ChunkFormat short_{}, long_{};
};

}  // namespace tacit::codec::sparse
