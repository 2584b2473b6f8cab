// Encoding and decoding of model-sized vectors in host or device memory.
#pragma once

#include <memory>
#include <span>
#include <vector>

#include "algorithms/compression/codec.h"
#include "backends/engine.h"

namespace tacit {

// Returns the size of ChunkedCompressor's message, summed over all passes.
std::size_t chunked_message_bytes(const Codec& codec, const Layout& layout);

// Runs a separable codec on one chunk of whole tensors at a time, so that only a chunk of a device buffer is
// ever copied to the host. The message is the concatenation of the chunks' messages. Any other codec has a
// single chunk. The work is charged to the engine's clock.
class ChunkedCompressor {
 public:
  // See CodecInput. `ops` accesses the buffers.
  struct Input {
    const Ops& ops;
    Buffer values;
    Buffer residual = {};
    float decay = 1;
  };
  struct Summand {
    ByteView message;
    float weight;
  };

  // The codec and the engine must outlive this object.
  ChunkedCompressor(const Codec& codec, const Layout& layout, Engine& engine);

  // See the functions of Compressor.
  void encode(int pass, const StepKeys& keys, const Input& input, Bytes& out);
  void receive_pass(int pass, ByteView mean);
  void serialize(Archive& archive);

  // Decode the messages in order. add() adds their weighted sum to `sum`, and assign() stores it in `out`,
  // divided by `divisor`. If a message is malformed, they throw Error and leave the buffer undefined.
  void add(const Ops& ops, std::span<const Summand> summands, Buffer sum) const;
  void add(const Ops& ops, Summand summand, Buffer sum) const { add(ops, {&summand, 1}, sum); }
  void assign(const Ops& ops, std::span<const Summand> summands, float divisor, Buffer out) const;
  void assign(const Ops& ops, ByteView message, Buffer out) const {
    assign(ops, std::array{Summand{message, 1}}, 1, out);
  }

 private:
  struct Part {
    Chunk chunk;
    std::unique_ptr<Compressor> compressor;
    std::size_t first_byte, end_byte;  // in a message of the current pass
  };

  [[nodiscard]] ByteView bytes_of(const Part& part, ByteView message) const;
  void decode(const Part& part, std::span<const Summand> summands, Vec sum) const;
  void charge(const CodecCost& cost, std::size_t elements, std::size_t message_bytes) const;

  const Codec& codec_;
  Engine& engine_;
  std::vector<Part> parts_;
  Bytes encoded_part_;  // scratch
};

}  // namespace tacit
