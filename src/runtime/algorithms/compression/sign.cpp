#include <algorithm>
#include <numbers>

#include "algorithms/compression/encoding.h"
#include "algorithms/compression/factories.h"
#include "kernels/signs.h"
#include "kernels/tree_sum.h"

namespace tacit::codec {
namespace {

using kernels::TreeSum;

// A message holds the mean magnitude of each tensor, followed by one bit per element.
class SignCompressor final : public Compressor {
 public:
  explicit SignCompressor(const Layout& layout) : layout_(layout) {}

  void encode(int /*pass*/, const StepKeys& /*keys*/, const CodecInput& v, Bytes& out) override {
    assert(v.input.size() == layout_.size());
    assert(v.residual.empty() || v.residual.size() == v.input.size());
    out.resize(bytes(layout_));
    std::byte* const bits = out.data() + scale_bytes();
    for (std::size_t p = 0; p < layout_.tensors.size(); ++p) {
      const TensorInfo& tensor = layout_.tensors[p];
      const float scale = v.residual.empty() ? pack(v.input, tensor, bits) : pack(v, tensor, bits);
      store_value(scale, out, p * sizeof(float));
    }
  }

  void decode(ByteView message, float weight, Vec sum) const override {
    validate(message, sum.size());
    const std::byte* const bits = message.data() + scale_bytes();
    for (std::size_t p = 0; p < layout_.tensors.size(); ++p) {
      const TensorInfo& tensor = layout_.tensors[p];
      const float step = weight * load_value<float>(message, p * sizeof(float));
      kernels::add_signs(bits, tensor.offset, step, sum.subspan(tensor.offset, tensor.size()));
    }
  }

  static std::size_t bytes(const Layout& layout) {
    return layout.tensors.size() * sizeof(float) + (layout.size() + 7) / 8;
  }

 private:
  std::size_t scale_bytes() const { return layout_.tensors.size() * sizeof(float); }

  // Packs the signs of a tensor and returns its scale.
  static float pack(ConstVec v, const TensorInfo& tensor, std::byte* bits) {
    return mean(kernels::pack_and_sum(v.subspan(tensor.offset, tensor.size()), bits, tensor.offset), tensor);
  }

  // With error feedback, the residual depends on the scale, which takes a second pass.
  static float pack(const CodecInput& v, const TensorInfo& tensor, std::byte* bits) {
    TreeSum sum;
    for (std::size_t done = 0; done < tensor.size(); done += TreeSum::block) {  // fits in the L1 cache
      const std::size_t count = std::min(TreeSum::block, tensor.size() - done);
      sum.add(kernels::absolute_sum(accumulate_input(v, tensor.offset + done, count)));
    }
    const float scale = mean(sum.total(), tensor);
    kernels::extract_signs(v.residual.subspan(tensor.offset, tensor.size()), scale, bits, tensor.offset);
    return scale;
  }

  static float mean(double sum, const TensorInfo& tensor) {
    return tensor.size() == 0 ? 0 : encode_scale(sum / static_cast<double>(tensor.size()));
  }

  void validate(ByteView message, std::size_t size) const {
    assert(size == layout_.size());
    expect_bytes("sign", message, bytes(layout_));
    for (std::size_t p = 0; p < layout_.tensors.size(); ++p) {
      expect_scale("sign", load_value<float>(message, p * sizeof(float)));
    }
    if (size % 8 != 0 && std::to_integer<unsigned>(message.back()) >> size % 8 != 0) {
      fail("sign: the padding bits after the last element must be 0");
    }
  }

  const Layout layout_;
};

}  // namespace

std::unique_ptr<CodecConfig> make_sign(Args& args) {
  auto codec = biased_codec(args);
  codec->make_compressor = [](const Layout& layout) { return std::make_unique<SignCompressor>(layout); };
  codec->message_bytes = SignCompressor::bytes;
  codec->contraction = [](const Layout&) { return 2 / std::numbers::pi; };
  codec->encode_cost = {.vector_copies = 1.7};
  codec->decode_cost = {.vector_copies = 0.6};
  return codec;
}

}  // namespace tacit::codec
