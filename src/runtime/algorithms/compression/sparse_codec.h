// Encodes and decodes messages of the `sparse` codec, a few blocks at a time.
#pragma once

#include "algorithms/compression/codec.h"

namespace tacit::codec::sparse {

using Format = kernels::SparseFormat;

inline constexpr std::size_t header_bytes = 2;
inline constexpr double min_bits = 0.025;  // per element; sparser messages are worse than a longer period
inline constexpr double max_bits = 1.75;   // per element; one in two is sent, and more do not help
// Fitted to whole rounds of a PyTorch script.
inline constexpr CodecCost encode_cost{.vector_copies = 3.5, .message_copies = 125};
inline constexpr CodecCost decode_cost{.message_copies = 25};
inline constexpr CodecCost apply_cost{.vector_copies = 2};  // the second pass of a blocking lookahead round

// The elements of the model that a message holds. Each cut within them begins a new block; see Layout.
struct Extent {
  Extent(Chunk range, std::span<const std::size_t> all_cuts = {});  // NOLINT(google-explicit-constructor)

  // Calls body(segment) for each part between two cuts.
  template <class Body>
  void for_each_segment(const Body& body) const {
    std::size_t first = range.offset;
    for (const std::size_t cut : cuts) {
      body(Chunk{first, cut - first});
      first = cut;
    }
    body(Chunk{first, range.offset + range.size - first});
  }

  Chunk range;
  std::span<const std::size_t> cuts;
};

std::size_t message_bytes(Format format, const Extent& extent);
inline std::size_t message_bytes(Format format, std::size_t elements) {
  return header_bytes + format.bytes(elements);
}

// Returns the most precise format within a budget of bits per element. The message exceeds the budget only if
// none is smaller.
Format format_within(std::size_t elements, double budget);
inline std::size_t bytes_within(std::size_t elements, double budget) {
  return message_bytes(format_within(elements, budget), elements);
}

// A view of a message that holds a range of the model. Buffers start at element `first` of the model, and
// only their overlap with that range is used.
class MessageReader {
 public:
  // Throws RuntimeError if the header or the size is wrong.
  MessageReader(ByteView bytes, const Extent& extent);

  [[nodiscard]] Format format() const { return format_; }
  [[nodiscard]] const Extent& extent() const { return extent_; }
  [[nodiscard]] Chunk range() const { return extent_.range; }
  [[nodiscard]] ByteView bytes() const { return bytes_; }
  [[nodiscard]] tacit_sparse_term term(float weight) const;
  // Throws RuntimeError if a scale is negative or not finite.
  void validate() const;
  // Computes sum += weight * decoded.
  void add_to(std::size_t first, float weight, Buffer sum) const;
  // Estimates the squared norm from a sample of the scales, as if each group sent an element.
  [[nodiscard]] double estimate_squared_norm(float weight) const;

 protected:
  // Calls body(term) for each segment.
  template <class Body>
  void for_each_term(float weight, const Body& body) const;

 private:
  Format format_;
  Extent extent_;
  ByteView bytes_;
};

// A view of a message that is being encoded. Blocks that have not been encoded decode to zeros.
class MessageWriter : public MessageReader {
 public:
  // Writes the header to `bytes`, which must have the size of the message. Encode all blocks, or call
  // `clear`.
  MessageWriter(Format format, const Extent& extent, std::span<std::byte> bytes);

  [[nodiscard]] std::span<std::byte> writable_bytes() const { return writable_; }
  void clear() const { std::ranges::fill(writable_.subspan(header_bytes), std::byte{0}); }
  // Encodes whole blocks, and replaces their values with the compression error. Different blocks may be
  // encoded concurrently.
  void encode(std::size_t first, Buffer values) const;

 private:
  std::span<std::byte> writable_;
};

}  // namespace tacit::codec::sparse
