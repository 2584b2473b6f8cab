#include "algorithms/compression/codec.h"

#include <algorithm>
#include <array>

#include "algorithms/compression/encoding.h"
#include "kernels/float16.h"

namespace tacit {
namespace codec {

// Factories defined in other files.
std::unique_ptr<Codec> make_int8(Args& args);
std::unique_ptr<Codec> make_qsgd(Args& args);
std::unique_ptr<Codec> make_sign(Args& args);
std::unique_ptr<Codec> make_topk(Args& args);
std::unique_ptr<Codec> make_gaussiank(Args& args);
std::unique_ptr<Codec> make_randk(Args& args);
std::unique_ptr<Codec> make_powersgd(Args& args);
std::unique_ptr<Codec> make_two_means(Args& args);
std::unique_ptr<Codec> make_chunk_topk(Args& args);
std::unique_ptr<Codec> make_radial(Args& args);

namespace {

class CastCompressor final : public Compressor {
 public:
  CastCompressor(DType dtype, std::string name) : dtype_(dtype), name_(std::move(name)) {}

  void encode(int /*pass*/, const StepKeys& /*now*/, const CodecInput& v, Bytes& out) override {
    assert(v.residual.empty() && "casts do not use error feedback");
    out.resize(v.input.size() * element_size(dtype_));
    kernels::pack(dtype_, v.input.data(), v.input.size(), out.data());
  }

  void decode(ByteView message, float weight, Vec sum) const override {
    const std::size_t element_bytes = element_size(dtype_);
    expect_bytes(name_, message, sum.size() * element_bytes);
    std::array<float, 1024> values;  // fits in the L1 cache
    for (std::size_t begin = 0; begin < sum.size(); begin += values.size()) {
      const Vec block = sum.subspan(begin, std::min(values.size(), sum.size() - begin));
      kernels::unpack(dtype_, message.data() + begin * element_bytes, block.size(), values.data());
      const Term terms[] = {{1, {block.data(), block.size()}}, {weight, {values.data(), block.size()}}};
      kernels::combine(block.data(), block.size(), terms);
    }
  }

 private:
  DType dtype_;
  std::string name_;  // for error messages
};

// An element-wise cast.
template <DType dtype>
class Cast final : public Codec {
 public:
  explicit Cast(Args& args)
      : name_(args.owner()),
        megabytes_(args.number("bucket", 8,
                               "Gradient bucket size in MB, sent while the backward pass continues; 0 sends "
                               "the whole gradient at once",
                               at_least(0))) {}

  std::unique_ptr<Compressor> make_compressor(const Layout& /*layout*/) const override {
    return std::make_unique<CastCompressor>(dtype, name_);
  }
  std::size_t message_bytes(const Layout& layout) const override {
    return layout.size() * element_size(dtype);
  }
  std::optional<DType> element_type() const override { return dtype; }
  std::size_t bucket_elements() const override {
    return static_cast<std::size_t>(1e6 * megabytes_ / element_size(dtype));
  }

 private:
  std::string name_;
  double megabytes_;
};

}  // namespace
}  // namespace codec

const Registry<Codec>& codecs() {
  using namespace codec;
  static constexpr RegistryEntry<Codec> items[] = {
      {"dense", "Uncompressed float32", make<Cast<DType::float32>>},
      {"bf16", "Cast to bfloat16: the range of float32 with 8 bits of precision", make<Cast<DType::bf16>>},
      {"fp16", "Cast to float16: 11 bits of precision, clipped to +-65504", make<Cast<DType::fp16>>},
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
      {"radial", "Uncompressed; averages directions and norms separately (Decoupled DiLoCo)", make_radial},
  };
  static constexpr Registry<Codec> registry("codec", items);
  return registry;
}

}  // namespace tacit
