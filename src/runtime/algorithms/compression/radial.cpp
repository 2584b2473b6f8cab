#include <cmath>
#include <cstring>

#include "algorithms/compression/encoding.h"
#include "algorithms/compression/factories.h"

namespace tacit::codec {
namespace {

// Radial-directional averaging (Decoupled DiLoCo, 2026). The nodes' updates are nearly orthogonal, so their
// mean shrinks as nodes are added. This codec averages the direction and the norm of each tensor separately.
// A message holds the normalized tensors followed by their norms.
class RadialCompressor final : public Compressor {
 public:
  explicit RadialCompressor(const Layout& layout)
      : layout_(layout), decoded_(layout.size() + layout.tensors.size()) {}

  void encode(int /*pass*/, const StepKeys& /*keys*/, const CodecInput& v, Bytes& out) override {
    out.resize(bytes(layout_));
    auto* const encoded = reinterpret_cast<float*>(out.data());
    for (std::size_t p = 0; p < layout_.tensors.size(); ++p) {
      const TensorInfo& tensor = layout_.tensors[p];
      const float* const from = v.input.data() + tensor.offset;
      const double norm = tensor.is_embedding ? 1 : std::sqrt(kernels::dot(from, from, tensor.size()));
      const auto scale = static_cast<float>(norm > 0 ? 1 / norm : 0);
      const Term term{scale, {const_cast<float*>(from), tensor.size()}};
      ops::combine({encoded + tensor.offset, tensor.size()}, {&term, 1});
      encoded[layout_.size() + p] = static_cast<float>(norm);
    }
  }

  void decode(ByteView message, float weight, Vec sum) const override {
    expect_bytes("radial", message, bytes(layout_));
    if (!message.empty()) std::memcpy(decoded_.data(), message.data(), message.size());
    for (std::size_t p = 0; p < layout_.tensors.size(); ++p) {
      const TensorInfo& tensor = layout_.tensors[p];
      const float* const direction = decoded_.data() + tensor.offset;
      const float scale = weight * direction_scale(tensor, direction, decoded_[layout_.size() + p]);
      kernels::add_scaled(sum.data() + tensor.offset, scale, direction, tensor.size());
    }
  }

  static std::size_t bytes(const Layout& layout) {
    return (layout.size() + layout.tensors.size()) * sizeof(float);
  }

 private:
  // Returns the factor that scales the mean direction to the mean norm. If the directions nearly cancel, the
  // remainder is noise and is not renormalized.
  static float direction_scale(const TensorInfo& tensor, const float* direction, float mean_norm) {
    constexpr double min_norm = 0.01;
    if (tensor.is_embedding) return 1;
    const double direction_norm = std::sqrt(kernels::dot(direction, direction, tensor.size()));
    return direction_norm < min_norm ? mean_norm : static_cast<float>(mean_norm / direction_norm);
  }

  const Layout layout_;
  mutable std::vector<float> decoded_;  // scratch copy of a message
};

}  // namespace

std::unique_ptr<CodecConfig> make_radial(Args& /*args*/) {
  auto codec = std::make_unique<CodecConfig>();
  codec->make_compressor = [](const Layout& layout) { return std::make_unique<RadialCompressor>(layout); };
  codec->message_bytes = RadialCompressor::bytes;
  codec->is_summable = true;
  codec->encode_cost = {.vector_copies = 1.4};
  codec->decode_cost = {.vector_copies = 2.3};
  return codec;
}

}  // namespace tacit::codec
