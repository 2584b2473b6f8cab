#include <gtest/gtest.h>

#include <limits>

#include "base/error.h"
#include "compressed_nodes.h"
#include "encoded.h"

namespace tacit::sign_test {
namespace {

constexpr float largest = std::numeric_limits<float>::max();
constexpr float smallest = std::numeric_limits<float>::denorm_min();

Layout layout_of(std::initializer_list<std::size_t> sizes) {
  Layout layout;
  for (const std::size_t size : sizes) layout.add("part", 1, size);
  return layout;
}

using test::Encoded;

Encoded round_trip(const Layout& layout, const std::vector<float>& v) {
  return test::encode_once("sign", layout, v);
}

TEST(Sign, DecodesToSignTimesMeanMagnitude) {
  const Encoded result = round_trip(layout_of({3, 2}), {1, -2, 3, -5, 1});
  EXPECT_EQ(result.decoded, (std::vector<float>{2, -2, 2, -3, 3}));
  EXPECT_EQ(result.residual, (std::vector<float>{-1, 0, 1, -2, -2}));
}

TEST(Sign, EncodesScalesBeforeBits) {
  const Encoded result = round_trip(layout_of({3, 7}), {1, -2, 3, -5, 1, 1, -1, 1, 1, 4});
  const unsigned char want[] = {0, 0, 0, 0x40, 0, 0, 0, 0x40, 0b10110101, 0b11};
  ASSERT_EQ(result.message.size(), sizeof(want));
  EXPECT_EQ(std::memcmp(result.message.data(), want, sizeof(want)), 0);
}

TEST(Sign, TreatsBothZerosAsPositive) {
  const Encoded result = round_trip(layout_of({4}), {0, -0.0F, 4, -4});
  EXPECT_EQ(result.decoded, (std::vector<float>{2, 2, 2, -2}));
  EXPECT_EQ(result.residual, (std::vector<float>{-2, -2, 2, -2}));
}

TEST(Sign, DecodedPlusResidualIsInputForAnyLayout) {
  for (const auto& layout : {layout_of({10000}), layout_of({1, 0, 7, 9, 4099, 5884}), layout_of({})}) {
    std::vector<float> v(layout.size());
    for (std::size_t i = 0; i < v.size(); ++i) v[i] = float(Key{1}.normal(i));
    const Encoded result = round_trip(layout, v);
    for (std::size_t i = 0; i < v.size(); ++i) {
      ASSERT_EQ(result.decoded[i] > 0, v[i] >= 0);
      ASSERT_EQ(result.residual[i], v[i] - result.decoded[i]) << i;
    }
  }
}

TEST(Sign, SendsResidualInLaterSteps) {
  const auto codec = codecs().make("sign");
  test::CompressedNodes node(*codec, layout_of({3}), 1);
  std::vector<float> mean(3);
  const std::vector<float> v = {0.9F, -0.2F, 0.1F};
  for (long step = 0; step < 2000; ++step) {
    const auto result = node.average(step, {v})[0];
    for (std::size_t i = 0; i < 3; ++i) mean[i] += result[i] / 2000;
  }
  for (std::size_t i = 0; i < 3; ++i) EXPECT_NEAR(mean[i], v[i], 5e-3);
}

TEST(Sign, EncodesLargestAndSmallestFloats) {
  EXPECT_EQ(round_trip(layout_of({2}), {largest, -largest}).decoded, (std::vector<float>{largest, -largest}));
  EXPECT_EQ(round_trip(layout_of({2}), {smallest, -smallest}).decoded,
            (std::vector<float>{smallest, -smallest}));
  EXPECT_EQ(round_trip(layout_of({3}), {smallest, 0, 0}).residual, (std::vector<float>{smallest, 0, 0}));
}

TEST(Sign, DecoderRejectsNonFiniteInput) {
  for (const float bad : {std::numeric_limits<float>::quiet_NaN(), std::numeric_limits<float>::infinity()}) {
    EXPECT_THROW(round_trip(layout_of({3}), {1, bad, -1}), RuntimeError);
  }
}

TEST(Sign, RejectsNegativeScaleAndPadding) {
  const Layout layout = layout_of({3});
  const auto compressor = codecs().make("sign")->make_compressor(layout);
  const Bytes good = round_trip(layout, {1, 2, 3}).message;
  std::vector<float> sum(3);
  Bytes negative = good, bad_padding = good;
  negative[3] |= std::byte{0x80};
  bad_padding[4] |= std::byte{0x08};
  for (const Bytes& bad : {negative, bad_padding})
    EXPECT_THROW(compressor->decode(bad, 1, sum), RuntimeError);
  EXPECT_EQ(sum, std::vector<float>(3));
}

}  // namespace
}  // namespace tacit::sign_test
