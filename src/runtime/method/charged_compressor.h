#pragma once

#include <memory>

#include "algorithms/compression/codec.h"
#include "backends/engine.h"

namespace tacit {

// A codec's compressor that charges its work to the engine's clock. The codec and the engine must outlive it.
class ChargedCompressor final : public Compressor {
 public:
  ChargedCompressor(const Codec& codec, const Layout& layout, Engine& engine)
      : codec_(codec), engine_(engine), compressor_(codec.make_compressor(layout)) {}

  void encode(int pass, const StepKeys& keys, const CodecInput& v, Bytes& out) override {
    compressor_->encode(pass, keys, v, out);
    charge(codec_.encode_cost, v.input.size(), out.size());
  }
  void receive_pass(int pass, ByteView mean) override { compressor_->receive_pass(pass, mean); }
  void decode(ByteView message, float weight, Vec sum) const override {
    compressor_->decode(message, weight, sum);
    charge(codec_.decode_cost, sum.size(), message.size());
  }
  void serialize(Archive& archive) override { compressor_->serialize(archive); }

 private:
  void charge(const CodecCost& cost, std::size_t elements, std::size_t message_bytes) const {
    engine_.charge_copy(cost.copied_bytes(static_cast<double>(elements), static_cast<double>(message_bytes)));
  }

  const Codec& codec_;
  Engine& engine_;
  const std::unique_ptr<Compressor> compressor_;
};

}  // namespace tacit
