#include <algorithm>
#include <array>
#include <cmath>

#include "algorithms/compression/encoding.h"
#include "kernels/quantize.h"

// Bucketed quantization. Each bucket is a float32 scale followed by low-bit codes, padded to a whole byte.
namespace tacit::codec {
namespace {

constexpr std::size_t code_block = 512;  // a block of codes ends on a byte boundary at any bit width

// Scales are clamped to this value so that the largest code times the rounded step stays finite.
constexpr float max_scale = 0x1.fffff8p127F;

struct BucketFormat {
  std::string_view codec;  // for error messages
  std::size_t length = 512;
  int bits = 8;

  [[nodiscard]] int levels() const { return (1 << (bits - 1)) - 1; }
  [[nodiscard]] std::size_t bytes(std::size_t count) const {
    const std::size_t rest = count % length,
                      for_each_bucket = sizeof(float) + kernels::packed_bytes(length, bits);
    return count / length * for_each_bucket +
           (rest == 0 ? 0 : sizeof(float) + kernels::packed_bytes(rest, bits));
  }

  // Calls body(first, count, at) for each bucket, where `at` is its byte offset in the message.
  template <class Body>
  void for_each_bucket(std::size_t size, Body body) const {
    std::size_t at = 0;
    for (std::size_t first = 0; first < size; first += length) {
      const std::size_t count = std::min(length, size - first);
      body(first, count, at);
      at += sizeof(float) + kernels::packed_bytes(count, bits);
    }
  }
  // Calls body(offset, count, at) for each block of a bucket, where `at` is the byte offset of its codes.
  template <class Body>
  void for_each_block(std::size_t size, Body body) const {
    std::size_t at = 0;
    for (std::size_t offset = 0; offset < size; offset += code_block) {
      const std::size_t count = std::min(code_block, size - offset);
      body(offset, count, at);
      at += kernels::packed_bytes(count, bits);
    }
  }
};

using CodeBlock = std::array<std::int8_t, code_block>;

// Returns a view of 8-bit codes in place. Narrower codes are unpacked into `scratch`.
kernels::ConstCodes unpacked(const std::byte* packed, int bits, kernels::Codes scratch) {
  if (bits == 8) return {reinterpret_cast<const std::int8_t*>(packed), scratch.size()};
  kernels::unpack_codes(packed, bits, scratch);
  return scratch;
}

// A slice of a bucket, with its offset in the vector and an optional output for the residual.
struct BucketSlice {
  const StepKeys& keys;
  std::size_t first;
  ConstVec v;
  Vec residual;
};

class BucketCompressor : public Compressor {
 public:
  explicit BucketCompressor(const BucketFormat& buckets) : buckets_(buckets) {}

  void encode(int /*pass*/, const StepKeys& keys, const CodecInput& v, Bytes& out) override {
    assert(v.residual.empty() || v.residual.size() == v.input.size());
    out.resize(buckets_.bytes(v.input.size()));
    buckets_.for_each_bucket(v.input.size(), [&](std::size_t first, std::size_t count, std::size_t at) {
      const ConstVec values = accumulate_input(v, first, count);
      const float bucket_scale = scale(values);
      store_value(bucket_scale, out, at);
      std::byte* const codes = out.data() + at + sizeof(float);
      if (bucket_scale > 0) {
        encode_bucket({keys, first, values, v.residual.empty() ? Vec{} : v.residual.subspan(first, count)},
                      bucket_scale, codes);
      } else {
        std::fill_n(codes, kernels::packed_bytes(count, buckets_.bits), std::byte{0});
      }
    });
  }

  void decode(ByteView message, float weight, Vec sum) const override {
    validate(message, sum.size());
    CodeBlock scratch;
    buckets_.for_each_bucket(sum.size(), [&](std::size_t first, std::size_t size, std::size_t at) {
      const float code_step = step(load_value<float>(message, at));
      const std::byte* const packed = message.data() + at + sizeof(float);
      buckets_.for_each_block(size, [&](std::size_t offset, std::size_t count, std::size_t block_offset) {
        const auto codes =
            unpacked(packed + block_offset, buckets_.bits, kernels::Codes(scratch).first(count));
        kernels::add_codes(codes, code_step, weight, sum.subspan(first + offset, count));
      });
    });
  }

 protected:
  // Returns the scale of a bucket: 0 if all codes are 0, NaN if v is not finite.
  [[nodiscard]] virtual float scale(ConstVec v) const = 0;
  // Returns the quantization step, the value of code 1.
  [[nodiscard]] virtual float step(float scale) const = 0;
  // Quantizes a slice of a bucket whose scale is positive.
  virtual void quantize(const BucketSlice& slice, float scale, kernels::Codes codes) const = 0;

  const BucketFormat buckets_;

 private:
  void encode_bucket(const BucketSlice& bucket, float scale, std::byte* out) const {
    const int bits = buckets_.bits;
    CodeBlock scratch;
    buckets_.for_each_block(bucket.v.size(), [&](std::size_t offset, std::size_t count, std::size_t at) {
      const BucketSlice slice{bucket.keys, bucket.first + offset, bucket.v.subspan(offset, count),
                              bucket.residual.empty() ? Vec{} : bucket.residual.subspan(offset, count)};
      std::byte* const to = out + at;
      const kernels::Codes codes(bits == 8 ? reinterpret_cast<std::int8_t*>(to) : scratch.data(), count);
      quantize(slice, scale, codes);
      if (bits != 8) kernels::pack_codes(codes, bits, to);
    });
  }

  // Checks the size and the scales, that no code is below -levels, and that padding bits are 0.
  void validate(ByteView message, std::size_t size) const {
    expect_bytes(buckets_.codec, message, buckets_.bytes(size));
    buckets_.for_each_bucket(size, [&](std::size_t, std::size_t count, std::size_t at) {
      const auto bucket_scale = load_value<float>(message, at);
      expect_scale(buckets_.codec, bucket_scale);
      expect_scale(buckets_.codec, step(bucket_scale) * static_cast<float>(buckets_.levels()));
      validate_codes(message.subspan(at + sizeof(float)), count);
    });
  }

  void validate_codes(ByteView packed, std::size_t size) const {
    const std::size_t bits = size * buckets_.bits;
    if (bits % 8 != 0 && std::to_integer<unsigned>(packed[bits / 8]) >> bits % 8 != 0) {
      fail("{}: the padding bits of a bucket must be 0", buckets_.codec);
    }
    CodeBlock scratch;
    buckets_.for_each_block(size, [&](std::size_t, std::size_t count, std::size_t at) {
      const int low =
          kernels::min_code(unpacked(&packed[at], buckets_.bits, kernels::Codes(scratch).first(count)));
      if (low >= -buckets_.levels()) return;
      fail("{}: codes must be at least {}, got {}", buckets_.codec, -buckets_.levels(), low);
    });
  }
};

class Int8Compressor final : public BucketCompressor {
 public:
  using BucketCompressor::BucketCompressor;

 private:
  float scale(ConstVec v) const override {
    const float max_abs = kernels::max_abs(v);
    return std::isfinite(max_abs) ? std::min(max_abs, max_scale) / 127 : encode_scale(max_abs);
  }
  float step(float scale) const override { return scale; }
  void quantize(const BucketSlice& slice, float scale, kernels::Codes codes) const override {
    kernels::round_nearest(slice.v, scale, codes, slice.residual);
  }
};

class Int8 final : public BiasedCodec {
 public:
  explicit Int8(Args& args) {
    buckets_.length = args.integer("bucket", 512, "Number of elements that share a scale", at_least(1));
    parse_error_decay(args);
  }

  std::unique_ptr<Compressor> make_compressor(const Layout& /*layout*/) const override {
    return std::make_unique<Int8Compressor>(buckets_);
  }
  std::size_t message_bytes(const Layout& layout) const override { return buckets_.bytes(layout.size()); }

 private:
  BucketFormat buckets_{"int8"};
};

// QSGD (Alistarh et al. 2017): v_j ~ norm * sign * level / levels, with unbiased stochastic rounding of the
// level.
class QsgdCompressor final : public BucketCompressor {
 public:
  using BucketCompressor::BucketCompressor;

 private:
  // Returns the norm. Even for finite input, the norm or levels / norm can overflow float32.
  float scale(ConstVec v) const override {
    const double norm = std::sqrt(kernels::square_sum(v));
    if (!std::isfinite(norm)) return encode_scale(norm);
    const float bucket_scale = static_cast<float>(std::min(norm, double{max_scale}));
    return std::isfinite(inverse_step(bucket_scale)) ? bucket_scale : 0;
  }
  float step(float norm) const override { return norm / static_cast<float>(buckets_.levels()); }
  float inverse_step(float norm) const { return static_cast<float>(buckets_.levels()) / norm; }
  void quantize(const BucketSlice& slice, float norm, kernels::Codes codes) const override {
    const kernels::StochasticRounding params{step(norm), inverse_step(norm), buckets_.levels(),
                                             slice.keys.local, slice.first};
    kernels::round_stochastic(slice.v, params, codes, slice.residual);
  }
};

class Qsgd final : public Codec {
 public:
  explicit Qsgd(Args& args) {
    buckets_.bits = args.integer(
        "bits", 8, "Bits per element, including the sign; gives 2^(bits-1) - 1 levels", between(2, 8));
    buckets_.length = args.integer("bucket", 512, "Number of elements that share a norm", at_least(1));
  }

  std::unique_ptr<Compressor> make_compressor(const Layout& /*layout*/) const override {
    return std::make_unique<QsgdCompressor>(buckets_);
  }
  std::size_t message_bytes(const Layout& layout) const override { return buckets_.bytes(layout.size()); }
  // Stochastic rounding with step h adds variance h^2 / 6 to standard normal values, or about h |v| if nearly
  // all values are smaller than one step.
  double contraction(const Layout& layout) const override {
    const double h =
        std::sqrt(static_cast<double>(std::min(buckets_.length, layout.size()))) / buckets_.levels();
    return std::max(0.0, 1 - std::min(h * h / 6, 0.8 * h));
  }

 private:
  BucketFormat buckets_{"qsgd"};
};

}  // namespace

std::unique_ptr<Codec> make_int8(Args& args) {
  return make<Int8>(args);
}

std::unique_ptr<Codec> make_qsgd(Args& args) {
  return make<Qsgd>(args);
}

}  // namespace tacit::codec
