#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <limits>

#include "base/error.h"
#include "compressed_nodes.h"
#include "encoded.h"

namespace tacit::int8_test {
namespace {

constexpr float largest = std::numeric_limits<float>::max();
constexpr float smallest = std::numeric_limits<float>::denorm_min();

using test::Encoded;

Encoded round_trip(const std::string& spec, const std::vector<float>& v) {
  Layout layout;
  layout.add("x", 1, v.size());
  return test::encode_once(spec, layout, v);
}

TEST(Int8, QuantizesToMultiplesOfBucketMaxOver127) {
  std::vector<float> v(1000);
  for (std::size_t i = 0; i < v.size(); ++i) v[i] = float(Key{1}.normal(i));
  for (const std::size_t bucket : {1, 7, 512, 5000}) {
    const Encoded result = round_trip("int8(bucket=" + std::to_string(bucket) + ")", v);
    for (std::size_t i = 0; i < v.size(); ++i) {
      float max_abs = 0;
      const std::size_t first = i / bucket * bucket;
      for (std::size_t k = first; k < std::min(v.size(), first + bucket); ++k)
        max_abs = std::max(max_abs, std::abs(v[k]));
      const float scale = max_abs / 127, code = std::clamp(std::nearbyint(v[i] / scale), -127.0F, 127.0F);
      ASSERT_EQ(result.decoded[i], code * scale) << i;
      ASSERT_EQ(result.residual[i], v[i] - code * scale) << i;
    }
  }
}

TEST(Int8, EncodesScaleAndOneBytePerElement) {
  const Encoded result = round_trip("int8(bucket=2)", {-127, 2.5F, 254});
  const unsigned char want[] = {0, 0, 0x80, 0x3f, 0x81, 2, 0, 0, 0, 0x40, 127};
  ASSERT_EQ(result.message.size(), sizeof(want));
  EXPECT_EQ(std::memcmp(result.message.data(), want, sizeof(want)), 0);
  EXPECT_EQ(result.residual, (std::vector<float>{0, 0.5F, 0}));
}

TEST(Int8, EncodesZerosAndUnderflowAsZero) {
  EXPECT_EQ(round_trip("int8", {0, -0.0F, 0}).decoded, std::vector<float>(3));
  EXPECT_EQ(round_trip("int8", {}).message.size(), 0U);
  const Encoded tiny = round_trip("int8", {smallest, -smallest});
  EXPECT_EQ(tiny.decoded, std::vector<float>(2));
  EXPECT_EQ(tiny.residual, (std::vector<float>{smallest, -smallest}));
}

TEST(Int8, EncodesLargestFloats) {
  const Encoded result = round_trip("int8", {largest, -largest, 0});
  EXPECT_NEAR(result.decoded[0] / largest, 1, 1e-6);
  EXPECT_EQ(result.decoded[1], -result.decoded[0]);
}

TEST(Int8, DecoderRejectsNonFiniteInput) {
  for (const float bad : {std::numeric_limits<float>::quiet_NaN(), std::numeric_limits<float>::infinity()}) {
    EXPECT_THROW(round_trip("int8", {1, bad, -1}), RuntimeError);
  }
}

TEST(Int8, RejectsNegativeScaleAndOutOfRangeCode) {
  Layout layout;
  layout.add("x", 1, 3);
  const auto compressor = codecs().make("int8")->make_compressor(layout);
  const Bytes good = round_trip("int8", {1, 2, 3}).message;
  Bytes negative = good, low = good;
  negative[3] |= std::byte{0x80};
  low[5] = std::byte{0x80};
  std::vector<float> sum(3);
  for (const Bytes& bad : {negative, low}) EXPECT_THROW(compressor->decode(bad, 1, sum), RuntimeError);
  EXPECT_EQ(sum, std::vector<float>(3));
}

}  // namespace
}  // namespace tacit::int8_test
