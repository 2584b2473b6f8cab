#include <gtest/gtest.h>

#include <cstring>

#include "base/error.h"
#include "golden.h"
#include "sparse_cases.h"

namespace tacit::randk_test {
namespace {

using test::layout_of;

constexpr StepKeys step_keys{.step = 3, .local = Key{1}, .shared = Key{7}};

std::vector<float> floats(const Bytes& message) {
  std::vector<float> result(message.size() / 4);
  if (!result.empty()) std::memcpy(result.data(), message.data(), message.size());
  return result;
}

std::vector<float> iota_vector(std::size_t size) {
  std::vector<float> v(size);
  for (std::size_t i = 0; i < size; ++i) v[i] = float(i);
  return v;
}

std::vector<float> encoded(const std::string& codec, const std::vector<float>& v, const StepKeys& keys) {
  const auto compressor = codecs().make(codec)->make_compressor(layout_of(v.size()));
  Bytes message;
  compressor->encode(0, keys, {v}, message);
  return floats(message);
}

TEST(RandK, MatchesReferenceIndices) {
  for (const auto& item : golden("sparse.json", "randk")) {
    const StepKeys keys{.shared = Key{item["seed"].get<std::uint64_t>()}};
    const auto v = iota_vector(item["size"].get<std::size_t>());
    EXPECT_EQ(encoded("randk(" + item["density"].dump() + ")", v, keys),
              item["indices"].get<std::vector<float>>());
  }
}

TEST(RandK, SamplesOneIndexPerStratum) {
  const std::vector<float> got = encoded("randk(0.03)", iota_vector(1001), step_keys);
  ASSERT_EQ(got.size(), 30U);
  for (std::size_t j = 0; j < 30; ++j) {
    EXPECT_GE(got[j], float(j * 1001 / 30));
    EXPECT_LT(got[j], float((j + 1) * 1001 / 30));
  }
}

TEST(RandK, DependsOnlyOnSharedKey) {
  const std::vector<float> v = iota_vector(1000);
  EXPECT_EQ(encoded("randk", v, {.step = 9, .local = Key{2}, .shared = step_keys.shared}),
            encoded("randk", v, step_keys));
  EXPECT_NE(encoded("randk", v, {.step = 3, .local = Key{1}, .shared = Key{8}}),
            encoded("randk", v, step_keys));
}

TEST(RandK, RescalesValuesIfUnbiased) {
  const std::vector<float> v(10, 2.0f);
  EXPECT_EQ(encoded("randk(0.3, unbiased=true)", v, step_keys), (std::vector<float>{6, 6, 8}));
}

TEST(RandK, IsUnbiasedOverKeys) {
  const std::vector<float> v = iota_vector(10);
  const auto compressor = codecs().make("randk(0.3, unbiased=true)")->make_compressor(layout_of(10));
  std::vector<float> sum(10);
  constexpr int trials = 4000;
  for (int i = 0; i < trials; ++i) {
    Bytes message;
    compressor->encode(0, {.shared = Key{std::uint64_t(i)}}, {v}, message);
    compressor->decode(message, 1.0f / trials, sum);
  }
  for (std::size_t i = 0; i < 10; ++i) EXPECT_NEAR(sum[i], v[i], 0.06f * v[i] * 2);
}

TEST(RandK, ResidualIsExactlyTheUnsentPart) {
  for (const std::size_t size : {1, 17, 5000, 20001}) {
    for (const float decay : {1.0f, 0.3f}) {
      const std::vector<float> input = test::normals(size);
      std::vector<float> residual = test::normals(size, 5), v(size), sum(size);
      for (std::size_t i = 0; i < size; ++i) {
        const float decayed = decay * residual[i];
        v[i] = input[i] + decayed;
      }
      const auto compressor = codecs().make("randk(0.01)")->make_compressor(layout_of(size));
      Bytes message;
      compressor->encode(0, step_keys, {input, residual, decay}, message);
      EXPECT_EQ(floats(message), encoded("randk(0.01)", v, step_keys));
      compressor->decode(message, 1, sum);
      for (std::size_t i = 0; i < size; ++i) {
        ASSERT_EQ(sum[i] + residual[i], v[i]);
        ASSERT_TRUE(sum[i] == 0 || residual[i] == 0);
      }
    }
  }
}

TEST(RandK, AveragingCommutesWithDecoding) {
  const std::vector<float> a = iota_vector(100), b(100, 4.0f);
  const auto compressor = codecs().make("randk(0.1)")->make_compressor(layout_of(100));
  Bytes message_a, message_b;
  compressor->encode(0, step_keys, {a}, message_a);
  compressor->encode(0, step_keys, {b}, message_b);
  std::vector<float> mean = floats(message_a), decoded_separately(100), decoded_mean(100);
  for (std::size_t j = 0; j < mean.size(); ++j) mean[j] = (mean[j] + floats(message_b)[j]) / 2;
  compressor->decode(message_a, 0.5f, decoded_separately);
  compressor->decode(message_b, 0.5f, decoded_separately);
  compressor->decode(std::as_bytes(std::span(mean)), 1, decoded_mean);
  EXPECT_EQ(decoded_mean, decoded_separately);
}

TEST(RandK, RejectsWrongMessageSize) {
  const auto compressor = codecs().make("randk(0.5)")->make_compressor(layout_of(4));
  std::vector<float> sum(4);
  for (const std::size_t size : {0, 4, 7, 9, 12})
    EXPECT_THROW(compressor->decode(Bytes(size), 1, sum), RuntimeError);
  EXPECT_EQ(sum, std::vector<float>(4));
}

}  // namespace
}  // namespace tacit::randk_test
