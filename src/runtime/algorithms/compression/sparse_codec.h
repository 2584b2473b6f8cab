// Encodes and decodes messages of the `sparse` codec, a few chunks at a time.
#pragma once

#include "algorithms/compression/codec.h"
#include "algorithms/compression/sparse_format.h"
#include "kernels/ops.h"
#include "kernels/select.h"

namespace tacit::codec::sparse {

// Returns the setting with the least distortion of Gaussian input within a budget of bits per element. The
// message exceeds the budget only if none is smaller, or by its headers for budgets of exactly 1, 2 and 4.
Setting setting_within(std::size_t elements, double budget);
inline std::size_t bytes_within(std::size_t elements, double budget) {
  return MessageFormat(elements, setting_within(elements, budget)).bytes();
}

// Consecutive chunks of a message.
struct ChunkRange {
  std::size_t first, count;
};

// Run the codec in host memory; see tacit_encode_sparse.
void encode_chunks(const SparseChunks& chunks, float* values, kernels::Selection& scratch);
void decode_chunks(const SparseChunks& chunks, float weight, float* sum);

// A view of an encoded message.
class MessageReader {
 public:
  // Throws Error if the header or the size is wrong.
  MessageReader(ByteView bytes, std::size_t elements);
  MessageReader(const MessageFormat& format, ByteView bytes) : format_(format), bytes_(bytes) {}

  [[nodiscard]] ByteView bytes() const { return bytes_; }
  [[nodiscard]] ChunkRange all() const { return {0, format_.chunks()}; }
  // Throws Error if a chunk is malformed.
  void validate() const;
  // Computes sum += weight * decoded for the elements of `range`. The message must be valid.
  void add_to(ChunkRange range, float weight, Buffer sum) const;
  // Appends a multiple of the message, whose first element is element `first` of a longer vector.
  void append_terms(std::size_t first, float weight, std::vector<tacit_sparse_term>& terms) const;

 private:
  MessageFormat format_;
  ByteView bytes_;
};

// A view of a message that is being encoded. Chunks that have not been encoded decode to zeros.
class MessageWriter {
 public:
  // Initializes `bytes`, which must have the size of the format.
  MessageWriter(const MessageFormat& format, std::span<std::byte> bytes) : format_(format), bytes_(bytes) {
    clear();
  }

  [[nodiscard]] const MessageFormat& format() const { return format_; }
  [[nodiscard]] std::span<std::byte> bytes() const { return bytes_; }
  [[nodiscard]] MessageReader reader() const { return {format_, bytes_}; }
  void clear() const;
  // Encodes the elements of `range`, once, and replaces them with the compression error. Different ranges may
  // be encoded concurrently. This does not allocate if `scratch` has room for one chunk.
  void encode(ChunkRange range, Buffer values, kernels::Selection& scratch) const;

 private:
  MessageFormat format_;
  std::span<std::byte> bytes_;
};

}  // namespace tacit::codec::sparse
