#include "algorithms/compression/codec.h"

#include <array>

#include "algorithms/compression/encoding.h"
#include "algorithms/compression/factories.h"
#include "algorithms/compression/stateless.h"
#include "kernels/float16.h"

namespace tacit {
namespace codec {
namespace {

class Cast final : public extension::StatelessCodec {
 public:
  explicit Cast(DType dtype) : dtype_(dtype) {}

  bool is_biased() const override { return false; }  // too slightly for error feedback to pay
  std::size_t message_bytes(std::size_t elements) const override { return elements * element_size(dtype_); }

  void encode(ConstVec values, std::uint64_t /*seed*/, std::span<std::byte> message) const override {
    kernels::pack(dtype_, values.data(), values.size(), message.data());
  }

  void decode(ByteView message, float weight, Vec sum) const override {
    const std::size_t element_bytes = element_size(dtype_);
    std::array<float, 1024> values;  // fits in the L1 cache
    for (std::size_t begin = 0; begin < sum.size(); begin += values.size()) {
      const Vec block = sum.subspan(begin, std::min(values.size(), sum.size() - begin));
      kernels::unpack(dtype_, message.data() + begin * element_bytes, block.size(), values.data());
      kernels::add_scaled(block.data(), weight, values.data(), block.size());
    }
  }

 private:
  DType dtype_;
};

template <DType dtype>
std::unique_ptr<CodecConfig> make_cast(Args& args) {
  const double megabytes =
      args.number("bucket", 8,
                  "Gradient bucket size in MB, sent while the backward pass continues; 0 sends "
                  "the whole gradient at once",
                  at_least(0));
  auto codec = stateless_codec(args, std::make_shared<Cast>(dtype));
  if (dtype != DType::float32) {
    codec->encode_cost = {.vector_copies = 0.6};
    codec->decode_cost = {.vector_copies = 0.9};
  }
  codec->element_type = dtype;
  codec->bucket_elements = static_cast<std::size_t>(1e6 * megabytes / element_size(dtype));
  return codec;
}

}  // namespace
}  // namespace codec

const Registry<CodecConfig>& codecs() {
  using namespace codec;
  static constexpr RegistryEntry<CodecConfig> items[] = {
      {"dense", "Uncompressed float32", make_cast<DType::float32>},
      {"bf16", "Cast to bfloat16: the range of float32 with 8 bits of precision", make_cast<DType::bf16>},
      {"fp16", "Cast to float16: 11 bits of precision, clipped to +-65504", make_cast<DType::fp16>},
      {"int8", "8-bit quantization, scaled by the largest magnitude in each bucket", make_int8},
      {"qsgd", "Unbiased stochastic quantization, scaled by the norm of each bucket (QSGD)", make_qsgd},
      {"sign", "One bit per element, scaled by the mean magnitude of each tensor (EF-SignSGD)", make_sign},
      {"topk", "Top-k sparsification: the largest magnitudes and their indices", make_topk},
      {"gaussiank", "Approximate top-k with a threshold estimated from a Gaussian fit", make_gaussiank},
      {"randk", "Random-k sparsification with the same indices on all nodes", make_randk},
      {"powersgd", "Low-rank approximation of each matrix (PowerSGD)", make_powersgd},
      {"two_means", "Only the mean of the positive and the mean of the negative elements (A2SGD)",
       make_two_means},
      {"chunk_topk", "Top-k in each 64 x 64 chunk, at 14 bits per index and value (SparseLoCo)",
       make_chunk_topk},
      {"sparse", "The position and sign of the largest element in each group", make_sparse},
      {"radial", "Uncompressed; averages directions and norms separately (Decoupled DiLoCo)", make_radial},
  };
  static constexpr Registry<CodecConfig> registry("codec", items, make_extension_codec);
  return registry;
}

}  // namespace tacit
