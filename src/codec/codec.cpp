#include "codec/codec.h"

#include <algorithm>
#include <array>

#include "codec/wire.h"
#include "math/halves.h"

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

class CastCoder final : public Coder {
 public:
  CastCoder(Number number, std::string name) : number_(number), name_(std::move(name)) {}

  void write(int /*pass*/, const StepKeys& /*now*/, const Source& v, Bytes& out) override {
    assert(v.memory.empty() && "casts do not use error feedback");
    out.resize(v.fresh.size() * bytes_of(number_));
    kernels::pack(number_, v.fresh.data(), v.fresh.size(), out.data());
  }

  void read(ByteView message, float weight, Vec sum) const override {
    const std::size_t element = bytes_of(number_);
    expect_bytes(name_, message, sum.size() * element);
    std::array<float, 1024> values;  // fits in the L1 cache
    for (std::size_t begin = 0; begin < sum.size(); begin += values.size()) {
      const Vec part = sum.subspan(begin, std::min(values.size(), sum.size() - begin));
      kernels::unpack(number_, message.data() + begin * element, part.size(), values.data());
      const Term terms[] = {{1, {part.data(), part.size()}}, {weight, {values.data(), part.size()}}};
      kernels::combine(part.data(), part.size(), terms);
    }
  }

 private:
  Number number_;
  std::string name_;  // for error messages
};

// An element-wise cast.
template <Number number>
class Cast final : public Codec {
 public:
  explicit Cast(Args& args)
      : name_(args.owner()),
        megabytes_(args.number("bucket", 8,
                               "Gradient bucket size in MB, sent while the backward pass continues; 0 sends the whole gradient at once",
                               at_least(0))) {}

  std::unique_ptr<Coder> start(const Layout& /*layout*/) const override {
    return std::make_unique<CastCoder>(number, name_);
  }
  std::size_t bytes(const Layout& layout) const override { return layout.size() * bytes_of(number); }
  std::optional<Number> element_type() const override { return number; }
  std::size_t part() const override { return static_cast<std::size_t>(1e6 * megabytes_ / bytes_of(number)); }

 private:
  std::string name_;
  double megabytes_;
};

}  // namespace
}  // namespace codec

const Shelf<Codec>& codecs() {
  using namespace codec;
  static constexpr Item<Codec> items[] = {
      {"dense", "Uncompressed float32", make<Cast<Number::float32>>},
      {"bf16", "Cast to bfloat16: the range of float32 with 8 bits of precision",
       make<Cast<Number::bf16>>},
      {"fp16", "Cast to float16: 11 bits of precision, clipped to +-65504",
       make<Cast<Number::fp16>>},
      {"int8", "8-bit quantization, scaled by the largest magnitude in each bucket", make_int8},
      {"qsgd",
       "Unbiased stochastic quantization, scaled by the norm of each bucket (QSGD)",
       make_qsgd},
      {"sign", "One bit per element, scaled by the mean magnitude of each tensor (EF-SignSGD)", make_sign},
      {"topk", "Top-k sparsification: the largest magnitudes and their indices", make_topk},
      {"gaussiank", "Approximate top-k with a threshold estimated from a Gaussian fit", make_gaussiank},
      {"randk", "Random-k sparsification with the same indices on all nodes", make_randk},
      {"powersgd", "Low-rank approximation of each matrix (PowerSGD)", make_powersgd},
      {"two_means", "Only the mean of the positive and the mean of the negative elements (A2SGD)",
       make_two_means},
      {"chunk_topk", "Top-k in each 64 x 64 chunk, at 14 bits per index and value (SparseLoCo)",
       make_chunk_topk},
      {"radial", "Uncompressed; averages directions and norms separately (Decoupled DiLoCo)",
       make_radial},
  };
  static constexpr Shelf<Codec> shelf("codec", items);
  return shelf;
}

}  // namespace tacit
