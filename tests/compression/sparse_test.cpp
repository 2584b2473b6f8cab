#include <gtest/gtest.h>

#include <numeric>

#include "algorithms/compression/sparse_codec.h"
#include "base/error.h"
#include "encoded.h"
#include "every_target.h"
#include "golden.h"
#include "sparse_cases.h"

namespace tacit::sparse_test {
namespace {

using test::layout_of;
using Floats = std::vector<float>;

std::string spec(double density) {
  return fmt::format("sparse(density={})", density);
}

test::Encoded encoded(const std::string& codec, const Floats& v) {
  return test::encode_once(codec, layout_of(v.size()), v);
}

std::size_t message_bytes(double density, std::size_t size) {
  return codecs().make(spec(density))->message_bytes(layout_of(size));
}

double squared_norm(const Floats& v) {
  return std::accumulate(v.begin(), v.end(), 0.0, [](double sum, double x) { return sum + x * x; });
}

bool is_finite(const Floats& v) {
  return std::isfinite(squared_norm(v));
}

TEST(Sparse, MatchesReferenceImplementation) {
  for (const auto& item : golden("sparse.json", "sparse")) {
    Floats v = test::normals(item["size"]);
    std::fill_n(v.begin(), item["zeros"].get<std::size_t>(), 0.0f);
    std::uint32_t hash = 0;
    for (const std::byte byte : encoded(spec(item["density"]), v).message) {
      hash = hash * 31 + std::to_integer<std::uint32_t>(byte);
    }
    EXPECT_EQ(hash, item["hash"].get<std::uint32_t>()) << item;
  }
}

// Top-k with one magnitude needs at least the entropy of its indices, and a sign per entry.
TEST(Sparse, PreservesNearlyAsMuchAsIdeallyCodedTopK) {
  const Floats v = test::normals(200'000);
  Floats sizes = v;
  for (float& size : sizes) size = std::abs(size);
  std::ranges::sort(sizes, std::greater{});
  const auto n = double(v.size());
  const auto top_k_bits = [&](double k) {
    return k + (std::lgamma(n + 1) - std::lgamma(k + 1) - std::lgamma(n - k + 1)) / std::log(2);
  };
  for (const int group_size : {7, 15, 31, 63, 127}) {
    const test::Encoded result = encoded(spec(1.0 / group_size), v);
    int k = 1;
    while (top_k_bits(k) < 8 * double(result.message.size())) ++k;
    const double top_k = std::pow(std::accumulate(sizes.begin(), sizes.begin() + k, 0.0), 2) / k;
    EXPECT_GT(squared_norm(v) - squared_norm(result.residual), 0.93 * top_k) << group_size;
  }
}

TEST(Sparse, SelectsTheFirstLargestElementOfEachGroup) {
  EXPECT_EQ(encoded(spec(1.0 / 3), {1, -2, 0, 2, 2, 0, -2, 1}).decoded, (Floats{0, -2, 0, 2, 0, 0, 0, 0}));
}

TEST(Sparse, DecodesAnyRangeOnEveryTarget) {
  const Floats v = test::normals(1000);
  const test::Encoded whole = encoded(spec(0.2), v);
  const codec::sparse::MessageReader reader(whole.message, Chunk{50, v.size()});
  Floats expected(1110);
  std::ranges::copy(whole.decoded, expected.begin() + 50);
  test::on_every_target([&] {
    for (const std::size_t size : {1, 37, 555}) {
      Floats sum(expected.size());
      for (std::size_t first = 0; first < sum.size(); first += size)
        reader.add_to(first, 1, {&sum[first], size});
      EXPECT_EQ(sum, expected) << size;
    }
  });
}

TEST(Sparse, EncodesEachSegmentLikeAMessageOfItsOwn) {
  using codec::sparse::header_bytes;
  const std::vector<std::size_t> cuts = {5, 10, 12, 700, 1010, 2000};
  const codec::sparse::Extent extent({10, 1000}, cuts);
  const Floats v = test::normals(1000);
  Bytes expected_blocks;
  Floats expected_values;
  for (const auto& [begin, end] : {std::pair(0, 2), std::pair(2, 690), std::pair(690, 1000)}) {
    const test::Encoded part = encoded(spec(0.2), Floats(v.begin() + begin, v.begin() + end));
    std::copy(part.message.begin() + header_bytes, part.message.end(), std::back_inserter(expected_blocks));
    std::ranges::copy(part.decoded, std::back_inserter(expected_values));
  }
  Bytes message(codec::sparse::message_bytes({5}, extent));
  const codec::sparse::MessageWriter writer({5}, extent, message);
  Floats input = v;
  writer.encode(10, buffer_of(input));
  EXPECT_EQ(Bytes(message.begin() + header_bytes, message.end()), expected_blocks);
  Floats decoded(v.size());
  writer.add_to(10, 1, buffer_of(decoded));
  EXPECT_EQ(decoded, expected_values);

  const std::size_t second_scale = header_bytes + writer.format().bytes(2);
  message[second_scale + 1] = std::byte{0xff};
  EXPECT_THROW(writer.validate(), RuntimeError);
}

TEST(Sparse, ContractsAndPreservesZerosOnEveryTarget) {
  for (const std::size_t size : {1, 2, 9, 3001}) {
    for (const auto& edge_case : test::edge_case_vectors(size)) {
      const Floats& v = edge_case.v;
      if (!is_finite(v)) continue;
      for (const auto& codec : {spec(0.001), spec(0.03), spec(0.3), spec(1)}) {
        SCOPED_TRACE(codec + ", " + edge_case.name);
        const test::Encoded result = encoded(codec, v);
        EXPECT_LE(squared_norm(result.residual), squared_norm(v));
        for (std::size_t i = 0; i < size; ++i) {
          ASSERT_EQ(result.residual[i], v[i] - result.decoded[i]);
          ASSERT_TRUE(v[i] != 0 || result.decoded[i] == 0);
        }
        test::on_every_target([&] { EXPECT_EQ(encoded(codec, v).message, result.message); });
      }
    }
  }
}

TEST(Sparse, ZerosDoNotDiluteTheMagnitude) {
  Floats v(140'000);
  v[3] = v[70'000] = 21;
  v[5] = v.back() = -21;
  for (const auto& codec : {spec(0.01), spec(1)}) EXPECT_EQ(encoded(codec, v).decoded, v);
  EXPECT_EQ(encoded("sparse", {}).message.size(), 2U);
}

TEST(Sparse, LargerBudgetsAreFilledAndReduceTheError) {
  const Floats v = test::normals(70'001);
  const auto compressor = codecs().make("sparse")->make_compressor(layout_of(v.size()));
  double previous_error = squared_norm(v);
  for (const double budget : {0.02, 0.07, 0.1, 0.3, 0.5, 1.0, 1.2, 1.7, 2.5}) {
    Bytes message(codec::sparse::bytes_within(v.size(), budget));
    Floats input = v;
    codec::sparse::MessageWriter(codec::sparse::format_within(v.size(), budget), Chunk{0, v.size()}, message)
        .encode(0, buffer_of(input));
    EXPECT_GT(8 * double(message.size()) / double(v.size()), 0.84 * budget);
    Floats error = v;
    compressor->decode(message, -1, error);
    EXPECT_LT(squared_norm(error), previous_error) << budget;
    previous_error = squared_norm(error);
  }
}

TEST(Sparse, OnlyTheSmallestFormatExceedsTheBudget) {
  using codec::sparse::bytes_within;
  for (const std::size_t size : {0, 1, 7, 100, 5000, 1'000'003}) {
    const std::size_t smallest = bytes_within(size, 1e-9);
    EXPECT_LE(smallest, message_bytes(0.001, size));
    for (const double budget : {0.003, 0.4, 1.0, 1.1, 1.7, 2.25, 3.0, 3.5, 4.2}) {
      EXPECT_LE(bytes_within(size, budget), std::max(smallest, std::size_t(budget * double(size) / 8)));
    }
  }
}

TEST(Sparse, NonFiniteInputIsRejectedByTheDecoder) {
  for (const auto& edge_case : test::edge_case_vectors(3001)) {
    if (is_finite(edge_case.v)) continue;
    for (const auto& codec : {spec(0.01), spec(1)}) {
      EXPECT_THROW(encoded(codec, edge_case.v), RuntimeError) << codec << ", " << edge_case.name;
    }
  }
}

TEST(Sparse, RejectsMalformedMessages) {
  const auto compressor = codecs().make("sparse")->make_compressor(layout_of(7));
  Floats sum(7);
  const auto decode = [&](std::vector<std::uint8_t> message) {
    compressor->decode(std::as_bytes(std::span(message)), 1, sum);
  };
  // Two groups of four elements, and so four bit planes.
  EXPECT_THROW(decode({0, 0, 0x80, 0x3f, 2, 3, 0, 0}), RuntimeError) << "empty groups";
  EXPECT_THROW(decode({4, 0, 0x80, 0xbf, 2, 3, 0, 0}), RuntimeError) << "negative scale";
  EXPECT_THROW(decode({4, 0, 0x80, 0x7f, 2, 3, 0, 0}), RuntimeError) << "infinite scale";
  decode({4, 0, 0x80, 0x3f, 2, 3, 0, 0});
  decode({4, 0, 0x80, 0x3f, 0, 0xfd, 0, 3});  // rows and groups beyond the end
  EXPECT_EQ(sum, (Floats{1, -1, 0, 0, 0, 0, 0}));
}

}  // namespace
}  // namespace tacit::sparse_test
