#include <algorithm>
#include <array>
#include <cmath>

#include "algorithms/compression/encoding.h"
#include "algorithms/compression/factories.h"
#include "algorithms/compression/stateless.h"
#include "kernels/quantize.h"

// Bucketed quantization. Each bucket is a float32 scale followed by low-bit codes, padded to a whole byte.
namespace tacit::codec {
namespace {

constexpr std::size_t code_block = 512;  // a block of codes ends on a byte boundary at any bit width

// Scales are clamped to this value so that the largest code times the rounded step stays finite.
constexpr float max_scale = 0x1.fffff8p127F;

struct BucketFormat {
  std::string_view codec;  // for error messages
  std::size_t length;
  int bits;
  // QSGD (Alistarh et al. 2017) scales by the norm and rounds stochastically, so v_j ~ norm * code / levels
  // without bias. Otherwise the scale is the step, max |v| / 127, and values are rounded to nearest.
  bool stochastic;

  [[nodiscard]] int levels() const { return (1 << (bits - 1)) - 1; }
  // Returns the value of code 1 in a bucket with this scale.
  [[nodiscard]] float step(float scale) const {
    return stochastic ? scale / static_cast<float>(levels()) : scale;
  }
  [[nodiscard]] std::size_t bucket_bytes(std::size_t count) const {
    return count == 0 ? 0 : sizeof(float) + kernels::packed_bytes(count, bits);
  }
  [[nodiscard]] std::size_t bytes(std::size_t size) const {
    return size / length * bucket_bytes(length) + bucket_bytes(size % length);
  }

  // Calls body(first, count, at) for each bucket, where `at` is its byte offset in the message.
  template <class Body>
  void for_each_bucket(std::size_t size, Body body) const {
    for (std::size_t first = 0, at = 0; first < size; first += length, at += bucket_bytes(length)) {
      body(first, std::min(length, size - first), at);
    }
  }

  // Calls body(offset, codes) for each block of a bucket of `size` packed codes.
  template <class Body>
  void for_each_block(const std::byte* packed, std::size_t size, Body body) const {
    std::array<std::int8_t, code_block> scratch;
    for (std::size_t offset = 0; offset < size; offset += code_block) {
      const std::size_t count = std::min(code_block, size - offset);
      const std::byte* const from = packed + kernels::packed_bytes(offset, bits);
      if (bits != 8) kernels::unpack_codes(from, bits, {scratch.data(), count});
      body(offset, kernels::ConstCodes(
                       bits == 8 ? reinterpret_cast<const std::int8_t*>(from) : scratch.data(), count));
    }
  }
};

class Buckets final : public extension::StatelessCodec {
 public:
  explicit Buckets(const BucketFormat& format) : format_(format) {}

  bool is_biased() const override { return !format_.stochastic; }
  std::size_t message_bytes(std::size_t elements) const override { return format_.bytes(elements); }

  void encode(ConstVec values, std::uint64_t seed, std::span<std::byte> out) const override {
    encode_with_feedback(values, {{}, 1}, seed, out);
  }

  // The residual may be empty.
  void encode_with_feedback(ConstVec input, const Feedback& feedback, std::uint64_t seed,
                            std::span<std::byte> out) const override {
    const CodecInput v{input, feedback.residual, feedback.decay};
    format_.for_each_bucket(v.input.size(), [&](std::size_t first, std::size_t size, std::size_t at) {
      const ConstVec values = accumulate_input(v, first, size);
      const float scale = format_.stochastic ? norm_scale(values) : max_abs_scale(values);
      store_value(scale, out, at);
      std::byte* const packed = out.data() + at + sizeof(float);
      if (scale > 0) {
        const Vec residual = v.residual.empty() ? Vec{} : v.residual.subspan(first, size);
        quantize({values, residual, scale, first}, Key::from_state(seed), packed);
      } else {
        std::fill_n(packed, kernels::packed_bytes(size, format_.bits), std::byte{0});
      }
    });
  }

  void decode(ByteView message, float weight, Vec sum) const override {
    format_.for_each_bucket(sum.size(), [&](std::size_t, std::size_t size, std::size_t at) {
      validate(message.subspan(at), size);
    });
    format_.for_each_bucket(sum.size(), [&](std::size_t first, std::size_t size, std::size_t at) {
      const float step = format_.step(load_value<float>(message, at));
      const std::byte* const packed = message.data() + at + sizeof(float);
      format_.for_each_block(packed, size, [&](std::size_t offset, kernels::ConstCodes codes) {
        kernels::add_codes(codes, step, weight, sum.subspan(first + offset, codes.size()));
      });
    });
  }

 private:
  struct Bucket {
    ConstVec values;
    Vec residual;  // empty without error feedback
    float scale;
    std::size_t first;  // offset in the vector
  };

  void quantize(const Bucket& bucket, Key key, std::byte* packed) const {
    const int bits = format_.bits;
    std::array<std::int8_t, code_block> scratch;
    for (std::size_t offset = 0; offset < bucket.values.size(); offset += code_block) {
      const ConstVec x = bucket.values.subspan(offset, std::min(code_block, bucket.values.size() - offset));
      const Vec residual = bucket.residual.empty() ? Vec{} : bucket.residual.subspan(offset, x.size());
      std::byte* const to = packed + kernels::packed_bytes(offset, bits);
      const kernels::Codes codes(bits == 8 ? reinterpret_cast<std::int8_t*>(to) : scratch.data(), x.size());
      if (format_.stochastic) {
        const kernels::StochasticRounding params{format_.step(bucket.scale), inverse_step(bucket.scale),
                                                 format_.levels(), key, bucket.first + offset};
        kernels::round_stochastic(x, params, codes, residual);
      } else {
        kernels::round_nearest(x, bucket.scale, codes, residual);
      }
      if (bits != 8) kernels::pack_codes(codes, bits, to);
    }
  }

  // Both kinds of scale are 0 if all codes are 0, and NaN if v is not finite.
  static float max_abs_scale(ConstVec v) {
    const float max_abs = kernels::max_abs(v);
    return std::isfinite(max_abs) ? std::min(max_abs, max_scale) / 127 : encode_scale(max_abs);
  }

  // Even for finite input, the norm or levels / norm can overflow float32.
  [[nodiscard]] float norm_scale(ConstVec v) const {
    const double norm = std::sqrt(kernels::dot(v.data(), v.data(), v.size()));
    if (!std::isfinite(norm)) return encode_scale(norm);
    const float scale = static_cast<float>(std::min(norm, double{max_scale}));
    return std::isfinite(inverse_step(scale)) ? scale : 0;
  }

  [[nodiscard]] float inverse_step(float norm) const { return static_cast<float>(format_.levels()) / norm; }

  // Checks a bucket's scale, that its padding bits are 0, and that no code is below -levels.
  void validate(ByteView bucket, std::size_t size) const {
    const auto scale = load_value<float>(bucket, 0);
    expect_scale(format_.codec, scale);
    expect_scale(format_.codec, format_.step(scale) * static_cast<float>(format_.levels()));
    const ByteView packed = bucket.subspan(sizeof(float));
    const std::size_t bits = size * format_.bits;
    if (bits % 8 != 0 && std::to_integer<unsigned>(packed[bits / 8]) >> bits % 8 != 0) {
      fail("{}: the padding bits of a bucket must be 0", format_.codec);
    }
    format_.for_each_block(packed.data(), size, [&](std::size_t, kernels::ConstCodes codes) {
      const int low = kernels::min_code(codes);
      if (low >= -format_.levels()) return;
      fail("{}: codes must be at least {}, got {}", format_.codec, -format_.levels(), low);
    });
  }

  const BucketFormat format_;
};

}  // namespace

std::unique_ptr<CodecConfig> make_int8(Args& args) {
  const std::size_t length =
      args.integer("bucket", 512, "Number of elements that share a scale", at_least(1));
  const BucketFormat format{.codec = "int8", .length = length, .bits = 8, .stochastic = false};
  auto codec = stateless_codec(args, std::make_shared<Buckets>(format));
  codec->encode_cost = {.vector_copies = 1.5};
  codec->decode_cost = {.vector_copies = 0.8};
  return codec;
}

std::unique_ptr<CodecConfig> make_qsgd(Args& args) {
  const int bits = args.integer(
      "bits", 8, "Bits per element, including the sign; gives 2^(bits-1) - 1 levels", between(2, 8));
  const std::size_t length = args.integer("bucket", 512, "Number of elements that share a norm", at_least(1));
  const BucketFormat format{.codec = "qsgd", .length = length, .bits = bits, .stochastic = true};
  auto codec = stateless_codec(args, std::make_shared<Buckets>(format));
  codec->encode_cost = {.vector_copies = 1.2};
  codec->decode_cost = {.vector_copies = 0.8};
  // Stochastic rounding with step h adds variance h^2 / 6 to standard normal values, or about h |v| if nearly
  // all values are smaller than one step.
  codec->contraction = [=](const Layout& layout) {
    const double h = std::sqrt(static_cast<double>(std::min(length, layout.size()))) / format.levels();
    return std::max(0.0, 1 - std::min(h * h / 6, 0.8 * h));
  };
  return codec;
}

}  // namespace tacit::codec
