#include <algorithm>
#include <array>
#include <cmath>

#include "codec/wire.h"
#include "math/quantise.h"

// Bucketed quantization. Each bucket is a float32 scale followed by low-bit codes, padded to a whole byte.
namespace tacit::codec {
namespace {

constexpr std::size_t code_block = 512;  // a block of codes ends on a byte boundary at any bit width

// Scales are clamped to this value so that the largest code times the rounded step stays finite.
constexpr float loudest = 0x1.fffff8p127F;

struct Buckets {
  std::string_view codec;  // for error messages
  std::size_t length = 512;
  int bits = 8;

  [[nodiscard]] int levels() const { return (1 << (bits - 1)) - 1; }
  [[nodiscard]] std::size_t bytes(std::size_t count) const {
    const std::size_t rest = count % length, each = sizeof(float) + kernels::bytes_of_codes(length, bits);
    return count / length * each + (rest == 0 ? 0 : sizeof(float) + kernels::bytes_of_codes(rest, bits));
  }

  // Calls body(first, count, at) for each bucket, where `at` is its byte offset in the message.
  template <class Body>
  void each(std::size_t size, Body body) const {
    std::size_t at = 0;
    for (std::size_t first = 0; first < size; first += length) {
      const std::size_t count = std::min(length, size - first);
      body(first, count, at);
      at += sizeof(float) + kernels::bytes_of_codes(count, bits);
    }
  }
  // Calls body(offset, count, at) for each block of a bucket, where `at` is the byte offset of its codes.
  template <class Body>
  void each_block(std::size_t size, Body body) const {
    std::size_t at = 0;
    for (std::size_t offset = 0; offset < size; offset += code_block) {
      const std::size_t count = std::min(code_block, size - offset);
      body(offset, count, at);
      at += kernels::bytes_of_codes(count, bits);
    }
  }
};

using Room = std::array<std::int8_t, code_block>;

// Returns a view of 8-bit codes in place. Narrower codes are unpacked into `scratch`.
kernels::ConstCodes unpacked(const std::byte* packed, int bits, kernels::Codes room) {
  if (bits == 8) return {reinterpret_cast<const std::int8_t*>(packed), room.size()};
  kernels::unpack_codes(packed, bits, room);
  return room;
}

// A slice of a bucket, with its offset in the vector and an optional output for the residual.
struct BucketPiece {
  const StepKeys& now;
  std::size_t first;
  ConstVec v;
  Vec left;
};

class BucketCoder : public Coder {
 public:
  explicit BucketCoder(const Buckets& buckets) : buckets_(buckets) {}

  void write(int /*pass*/, const StepKeys& now, const Source& v, Bytes& out) override {
    assert(v.memory.empty() || v.memory.size() == v.fresh.size());
    out.resize(buckets_.bytes(v.fresh.size()));
    buckets_.each(v.fresh.size(), [&](std::size_t first, std::size_t count, std::size_t at) {
      const ConstVec said = taken(v, first, count);
      const float sent = scale(said);
      put_number(sent, out, at);
      std::byte* const codes = out.data() + at + sizeof(float);
      if (sent > 0) {
        write_codes({now, first, said, v.memory.empty() ? Vec{} : v.memory.subspan(first, count)}, sent,
                    codes);
      } else {
        std::fill_n(codes, kernels::bytes_of_codes(count, buckets_.bits), std::byte{0});
      }
    });
  }

  void read(ByteView message, float weight, Vec sum) const override {
    check(message, sum.size());
    Room room;
    buckets_.each(sum.size(), [&](std::size_t first, std::size_t size, std::size_t at) {
      const float code_step = step(number_at<float>(message, at));
      const std::byte* const packed = message.data() + at + sizeof(float);
      buckets_.each_block(size, [&](std::size_t offset, std::size_t count, std::size_t behind) {
        const auto codes = unpacked(packed + behind, buckets_.bits, kernels::Codes(room).first(count));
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
  virtual void round(const BucketPiece& piece, float scale, kernels::Codes codes) const = 0;

  const Buckets buckets_;

 private:
  void write_codes(const BucketPiece& bucket, float scale, std::byte* out) const {
    const int bits = buckets_.bits;
    Room room;
    buckets_.each_block(bucket.v.size(), [&](std::size_t offset, std::size_t count, std::size_t at) {
      const BucketPiece piece{bucket.now, bucket.first + offset, bucket.v.subspan(offset, count),
                              bucket.left.empty() ? Vec{} : bucket.left.subspan(offset, count)};
      std::byte* const to = out + at;
      const kernels::Codes codes(bits == 8 ? reinterpret_cast<std::int8_t*>(to) : room.data(), count);
      round(piece, scale, codes);
      if (bits != 8) kernels::pack_codes(codes, bits, to);
    });
  }

  // Checks the size and the scales, that no code is below -levels, and that padding bits are 0.
  void check(ByteView message, std::size_t size) const {
    expect_bytes(buckets_.codec, message, buckets_.bytes(size));
    buckets_.each(size, [&](std::size_t, std::size_t count, std::size_t at) {
      const auto sent = number_at<float>(message, at);
      expect_scale(buckets_.codec, sent);
      expect_scale(buckets_.codec, step(sent) * static_cast<float>(buckets_.levels()));
      check_codes(message.subspan(at + sizeof(float)), count);
    });
  }

  void check_codes(ByteView packed, std::size_t size) const {
    const std::size_t bits = size * buckets_.bits;
    if (bits % 8 != 0 && std::to_integer<unsigned>(packed[bits / 8]) >> bits % 8 != 0) {
      fail("{}: the padding bits of a bucket must be 0", buckets_.codec);
    }
    Room room;
    buckets_.each_block(size, [&](std::size_t, std::size_t count, std::size_t at) {
      const int low =
          kernels::lowest(unpacked(&packed[at], buckets_.bits, kernels::Codes(room).first(count)));
      if (low >= -buckets_.levels()) return;
      fail("{}: codes must be at least {}, got {}", buckets_.codec, -buckets_.levels(), low);
    });
  }
};

class Int8Coder final : public BucketCoder {
 public:
  using BucketCoder::BucketCoder;

 private:
  float scale(ConstVec v) const override {
    const float top = kernels::largest(v);
    return std::isfinite(top) ? std::min(top, loudest) / 127 : scale_to_send(top);
  }
  float step(float scale) const override { return scale; }
  void round(const BucketPiece& piece, float scale, kernels::Codes codes) const override {
    kernels::round_nearest(piece.v, scale, codes, piece.left);
  }
};

class Int8 final : public Biased {
 public:
  explicit Int8(Args& args) {
    buckets_.length = args.whole("bucket", 512, "Number of elements that share a scale", at_least(1));
    read_keep(args);
  }

  std::unique_ptr<Coder> start(const Layout& /*layout*/) const override {
    return std::make_unique<Int8Coder>(buckets_);
  }
  std::size_t bytes(const Layout& layout) const override { return buckets_.bytes(layout.size()); }

 private:
  Buckets buckets_{"int8"};
};

// QSGD (Alistarh et al. 2017): v_j ~ norm * sign * level / levels, with unbiased stochastic rounding of the
// level.
class QsgdCoder final : public BucketCoder {
 public:
  using BucketCoder::BucketCoder;

 private:
  // Returns the norm. Even for finite input, the norm or levels / norm can overflow float32.
  float scale(ConstVec v) const override {
    const double norm = std::sqrt(kernels::square_sum(v));
    if (!std::isfinite(norm)) return scale_to_send(norm);
    const float sent = static_cast<float>(std::min(norm, double{loudest}));
    return std::isfinite(steps(sent)) ? sent : 0;
  }
  float step(float norm) const override { return norm / static_cast<float>(buckets_.levels()); }
  float steps(float norm) const { return static_cast<float>(buckets_.levels()) / norm; }
  void round(const BucketPiece& piece, float norm, kernels::Codes codes) const override {
    const kernels::Chance chance{step(norm), steps(norm), buckets_.levels(), piece.now.own, piece.first};
    kernels::round_randomly(piece.v, chance, codes, piece.left);
  }
};

class Qsgd final : public Codec {
 public:
  explicit Qsgd(Args& args) {
    buckets_.bits =
        args.whole("bits", 8, "Bits per element, including the sign; gives 2^(bits-1) - 1 levels", between(2, 8));
    buckets_.length = args.whole("bucket", 512, "Number of elements that share a norm", at_least(1));
  }

  std::unique_ptr<Coder> start(const Layout& /*layout*/) const override {
    return std::make_unique<QsgdCoder>(buckets_);
  }
  std::size_t bytes(const Layout& layout) const override { return buckets_.bytes(layout.size()); }
  // Stochastic rounding with step h adds variance h^2 / 6 to standard normal values, or about h |v| if nearly
  // all values are smaller than one step.
  double contraction(const Layout& layout) const override {
    const double h =
        std::sqrt(static_cast<double>(std::min(buckets_.length, layout.size()))) / buckets_.levels();
    return std::max(0.0, 1 - std::min(h * h / 6, 0.8 * h));
  }

 private:
  Buckets buckets_{"qsgd"};
};

}  // namespace

std::unique_ptr<Codec> make_int8(Args& args) {
  return make<Int8>(args);
}

std::unique_ptr<Codec> make_qsgd(Args& args) {
  return make<Qsgd>(args);
}

}  // namespace tacit::codec
