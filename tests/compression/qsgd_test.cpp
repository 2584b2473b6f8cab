#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <limits>

#include "base/error.h"
#include "compressed_nodes.h"

namespace tacit::qsgd_test {
namespace {

constexpr float largest = std::numeric_limits<float>::max();
constexpr float smallest = std::numeric_limits<float>::denorm_min();

std::unique_ptr<Compressor> make_compressor(const std::string& spec, std::size_t size) {
  Layout layout;
  layout.add("x", 1, size);
  return codecs().make(spec)->make_compressor(layout);
}

std::vector<float> random_vector(std::size_t size) {
  std::vector<float> v(size);
  for (std::size_t i = 0; i < size; ++i) v[i] = float(Key{1}.normal(i));
  return v;
}

// Encodes v with this key and decodes the result.
std::vector<float> round_trip(const std::string& spec, const std::vector<float>& v, Key key = Key{9}) {
  const auto compressor = make_compressor(spec, v.size());
  Bytes message;
  std::vector<float> sum(v.size());
  compressor->encode(0, {.local = key}, {v}, message);
  compressor->decode(message, 1, sum);
  return sum;
}

// A scalar implementation of the documented formula.
std::vector<float> expected(const std::vector<float>& v, int bits, std::size_t bucket) {
  const float levels = float((1 << (bits - 1)) - 1);
  std::vector<float> result(v.size());
  for (std::size_t first = 0; first < v.size(); first += bucket) {
    const std::size_t end = std::min(v.size(), first + bucket);
    double squares = 0;
    for (std::size_t i = first; i < end; ++i) squares += double(v[i]) * double(v[i]);
    const float norm = float(std::sqrt(squares));
    for (std::size_t i = first; i < end; ++i) {
      const float dithered = std::abs(v[i]) * (levels / norm) + float(Key{9}.bits16(i)) / 65536.0F;
      result[i] = std::copysign(std::min(std::floor(dithered), levels), v[i]) * (norm / levels);
    }
  }
  return result;
}

TEST(Qsgd, QuantizesToLevelsOfBucketNorm) {
  const std::vector<float> v = random_vector(1234);
  for (int bits = 2; bits <= 8; ++bits) {
    for (const std::size_t bucket : {1, 7, 512, 1000, 5000}) {
      const std::string spec =
          "qsgd(bits=" + std::to_string(bits) + ", bucket=" + std::to_string(bucket) + ")";
      EXPECT_EQ(round_trip(spec, v), expected(v, bits, bucket)) << spec;
    }
  }
}

TEST(Qsgd, EncodesNormAndPackedCodesPerBucket) {
  const auto compressor = make_compressor("qsgd(bits=4, bucket=3)", 4);
  Bytes message;
  compressor->encode(0, {}, {std::vector<float>{0, -7, 0, 2}}, message);
  // norm 7, codes 0 -7 0; norm 2, code 7
  const unsigned char want[] = {0, 0, 0xe0, 0x40, 0x90, 0, 0, 0, 0, 0x40, 7};
  ASSERT_EQ(message.size(), sizeof(want));
  EXPECT_EQ(std::memcmp(message.data(), want, sizeof(want)), 0);
}

TEST(Qsgd, IsUnbiased) {
  constexpr int trials = 4000;
  const std::vector<float> v = random_vector(50);
  for (const int bits : {2, 4, 8}) {
    std::vector<double> sum(v.size()), squares(v.size());
    for (std::uint64_t trial = 0; trial < trials; ++trial) {
      const auto decoded = round_trip("qsgd(bits=" + std::to_string(bits) + ")", v, Key{3}.at(trial));
      for (std::size_t i = 0; i < v.size(); ++i) {
        const double error = double(decoded[i]) - double(v[i]);
        sum[i] += error;
        squares[i] += error * error;
      }
    }
    for (std::size_t i = 0; i < v.size(); ++i) {
      const double sigma = std::sqrt(squares[i]) / trials;
      EXPECT_LT(std::abs(sum[i] / trials), 4 * sigma + 1e-6) << bits << " bits, at " << i;
    }
  }
}

TEST(Qsgd, UpdatesResidualIfProvided) {
  const std::vector<float> input = random_vector(1000);
  const auto compressor = make_compressor("qsgd(bits=5, bucket=300)", input.size());
  std::vector<float> residual(input.size(), 0.25F), decoded(input.size());
  Bytes message;
  compressor->encode(0, {}, {input, residual, 0.5F}, message);
  compressor->decode(message, 1, decoded);
  for (std::size_t i = 0; i < decoded.size(); ++i)
    ASSERT_EQ(residual[i], input[i] + 0.125F - decoded[i]) << i;
}

TEST(Qsgd, EncodesZerosAndUnderflowAsZero) {
  EXPECT_EQ(round_trip("qsgd", {0, -0.0F, 0}), std::vector<float>(3));
  EXPECT_EQ(round_trip("qsgd", {smallest, -smallest}), std::vector<float>(2));
  EXPECT_EQ(round_trip("qsgd", {}), std::vector<float>());
}

TEST(Qsgd, ClampsNormThatOverflowsFloat) {
  const auto decoded = round_trip("qsgd", std::vector<float>{largest, -largest, largest});
  for (const float x : decoded) EXPECT_NEAR(std::abs(x) / largest, 1, 1e-6);
  EXPECT_LT(decoded[1], 0);
}

TEST(Qsgd, DecoderRejectsNonFiniteInput) {
  for (const float bad : {std::numeric_limits<float>::quiet_NaN(), std::numeric_limits<float>::infinity()}) {
    EXPECT_THROW(round_trip("qsgd", {1, bad, -1}), RuntimeError);
  }
}

TEST(Qsgd, RejectsNegativeNormOutOfRangeCodeAndPadding) {
  for (const int bits : {3, 4, 8}) {
    const auto compressor = make_compressor("qsgd(bits=" + std::to_string(bits) + ")", 3);
    Bytes good;
    compressor->encode(0, {}, {std::vector<float>{0, 0, 0}}, good);
    Bytes negative = good, low = good, bad_padding = good;
    negative[0] = std::byte{1}, negative[3] = std::byte{0x80};
    low[4] = std::byte(1U << (bits - 1));
    bad_padding.back() |= std::byte{0x80};  // with 8 bits, this corrupts the last code
    std::vector<float> sum(3);
    for (const Bytes& bad : {negative, low, bad_padding})
      EXPECT_THROW(compressor->decode(bad, 1, sum), RuntimeError) << bits;
    EXPECT_NO_THROW(compressor->decode(good, 1, sum));
    EXPECT_EQ(sum, std::vector<float>(3));
  }
}

}  // namespace
}  // namespace tacit::qsgd_test
