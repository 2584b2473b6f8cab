#include <gtest/gtest.h>

#include <algorithm>
#include <cstring>

#include "base/error.h"
#include "every_target.h"
#include "golden.h"
#include "sparse_cases.h"

namespace tacit::gaussiank_test {
namespace {

using test::layout_of;

Bytes encoded(const std::string& codec, const std::vector<float>& v) {
  const auto compressor = codecs().make(codec)->make_compressor(layout_of(v.size()));
  Bytes message;
  compressor->encode(0, {}, {v}, message);
  return message;
}

std::vector<std::uint32_t> indices_of(const Bytes& message) {
  std::uint32_t count;
  std::memcpy(&count, message.data(), sizeof(count));
  std::vector<std::uint32_t> result(count);
  if (count > 0) std::memcpy(result.data(), message.data() + 4, 4 * count);
  return result;
}

Bytes message_of(std::uint32_t count, std::vector<std::uint32_t> indices, std::vector<float> values) {
  Bytes message(4 + 4 * indices.size() + 4 * values.size());
  std::memcpy(message.data(), &count, 4);
  if (count == 0) return message;
  std::memcpy(message.data() + 4, indices.data(), 4 * indices.size());
  std::memcpy(message.data() + 4 + 4 * indices.size(), values.data(), 4 * values.size());
  return message;
}

TEST(GaussianK, MatchesReferenceImplementation) {
  for (const auto& item : golden("sparse.json", "gaussiank")) {
    const auto v = item["v"].get<std::vector<float>>();
    const Bytes message = encoded("gaussiank(" + item["density"].dump() + ")", v);
    EXPECT_EQ(indices_of(message), item["indices"].get<std::vector<std::uint32_t>>()) << item["name"];
  }
}

TEST(GaussianK, HitsTargetDensityOnGaussianInput) {
  const std::vector<float> v = test::normals(100000);
  EXPECT_NEAR(double(indices_of(encoded("gaussiank(0.001)", v)).size()), 100, 40);
  EXPECT_NEAR(double(indices_of(encoded("gaussiank(0.1)", v)).size()), 10000, 400);
}

TEST(GaussianK, EncodesCountIndicesAndValues) {
  EXPECT_EQ(encoded("gaussiank(0.25)", {0, -9, 0, 0}), message_of(1, {1}, {-9}));
}

// A slice of a small model can be a single element.
TEST(GaussianK, SendsFirstOfEqualValuesAndNoZeros) {
  for (const std::size_t size : {1, 2, 1000}) {
    EXPECT_EQ(encoded("gaussiank", std::vector<float>(size, 0.1f)), message_of(1, {0}, {0.1f})) << size;
    EXPECT_EQ(encoded("gaussiank", std::vector<float>(size)), message_of(0, {}, {})) << size;
  }
  EXPECT_EQ(encoded("gaussiank", {}), message_of(0, {}, {}));
}

TEST(GaussianK, SendsEntriesForLargeMeanAndSmallVariance) {
  std::vector<float> v = test::normals(1000);
  for (float& x : v) x = 50 + x / 10;
  EXPECT_GT(indices_of(encoded("gaussiank(0.01)", v)).size(), 0U);
  for (float& x : v) x = -x;
  EXPECT_GT(indices_of(encoded("gaussiank(0.01)", v)).size(), 0U);
}

TEST(GaussianK, SendsNothingForNonFiniteInput) {
  for (const test::EdgeCase& edge_case : test::edge_case_vectors(1000)) {
    const bool finite =
        std::all_of(edge_case.v.begin(), edge_case.v.end(), [](float x) { return std::isfinite(x); });
    if (finite) continue;
    EXPECT_TRUE(indices_of(encoded("gaussiank(0.1)", edge_case.v)).empty()) << edge_case.name;
  }
}

TEST(GaussianK, ResidualIsExactlyTheUnsentPart) {
  for (const std::size_t size : {1, 17, 5000, 20001}) {
    for (const test::EdgeCase& edge_case : test::edge_case_vectors(size)) {
      for (const float decay : {1.0f, 0.3f}) {
        std::vector<float> residual = test::normals(size, 5), v(size), sum(size);
        for (std::size_t i = 0; i < size; ++i) {
          const float decayed = decay * residual[i];
          v[i] = edge_case.v[i] + decayed;
        }
        const auto compressor = codecs().make("gaussiank(0.01)")->make_compressor(layout_of(size));
        Bytes message;
        compressor->encode(0, {}, {edge_case.v, residual, decay}, message);
        EXPECT_EQ(message, encoded("gaussiank(0.01)", v)) << edge_case.name;
        compressor->decode(message, 1, sum);
        for (std::size_t i = 0; i < size; ++i) {
          const float total = sum[i] + residual[i];
          ASSERT_TRUE(total == v[i] || std::isnan(v[i])) << edge_case.name << " at " << i;
          ASSERT_TRUE(sum[i] == 0 || residual[i] == 0) << edge_case.name << " at " << i;
        }
      }
    }
  }
}

TEST(GaussianK, IsBitwiseIdenticalAcrossSimdTargets) {
  for (const test::EdgeCase& edge_case : test::edge_case_vectors(20011)) {
    const Bytes want = encoded("gaussiank(0.01)", edge_case.v);
    test::on_every_target(
        [&] { EXPECT_EQ(encoded("gaussiank(0.01)", edge_case.v), want) << edge_case.name; });
  }
}

TEST(GaussianK, RejectsMalformedMessages) {
  const auto compressor = codecs().make("gaussiank(0.5)")->make_compressor(layout_of(4));
  std::vector<float> sum(4);
  for (const Bytes& malformed :
       {message_of(2, {1, 0}, {1, 1}), message_of(2, {1, 1}, {1, 1}), message_of(1, {4}, {1}),
        message_of(2, {0}, {1}), message_of(1, {0, 1}, {1, 1}), message_of(0xffffffff, {0}, {1}), Bytes(3),
        Bytes(), message_of(5, {0, 1, 2, 3, 4}, {1, 1, 1, 1, 1})}) {
    EXPECT_THROW(compressor->decode(malformed, 1, sum), RuntimeError);
    EXPECT_EQ(sum, std::vector<float>(4));
  }
}

}  // namespace
}  // namespace tacit::gaussiank_test
