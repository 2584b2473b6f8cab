#pragma once

#include <memory>

#include "algorithms/compression/codec.h"
#include "backends/engine.h"
#include "kernels/kernels.h"

namespace tacit {

// A Compressor that charges its work to the engine's clock. The codec and the engine must outlive it.
class TimedCompressor {
 public:
  TimedCompressor(const CodecConfig& codec, const Layout& layout, Engine& engine)
      : codec_(codec), engine_(engine), compressor_(codec.make_compressor(layout)) {}

  void encode(int pass, const StepKeys& keys, const CodecInput& input, Bytes& out) {
    compressor_->encode(pass, keys, input, out);
    charge(codec_.encode_cost, input.input.size(), out.size());
  }
  void receive_pass(int pass, ByteView mean) { compressor_->receive_pass(pass, mean); }
  void serialize(Archive& archive) { compressor_->serialize(archive); }

  // Decode messages in order. If one is malformed, they throw RuntimeError and leave the buffer undefined.
  void add(ByteView message, float weight, Buffer sum) const {
    compressor_->decode(message, weight, sum.span());
    charge(codec_.decode_cost, sum.size, message.size());
  }
  void assign(ByteView message, Buffer out) const {
    ops::fill(out, 0);
    add(message, 1, out);
  }

 private:
  void charge(const CodecCost& cost, std::size_t elements, std::size_t message_bytes) const {
    engine_.charge_copy(cost.copied_bytes(static_cast<double>(elements), static_cast<double>(message_bytes)));
  }

  const CodecConfig& codec_;
  Engine& engine_;
  std::unique_ptr<Compressor> compressor_;
};

}  // namespace tacit
