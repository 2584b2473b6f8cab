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

std::string spec(double density, int bits) {
  return fmt::format("sparse(density={}, bits={})", density, bits);
}

test::Encoded encoded(const std::string& codec, const Floats& v) {
  return test::encode_once(codec, layout_of(v.size()), v);
}

std::size_t message_bytes(double density, int bits, std::size_t size) {
  return codecs().make(spec(density, bits))->message_bytes(layout_of(size));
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
    for (const std::byte byte : encoded(spec(item["density"], item["bits"]), v).message) {
      hash = hash * 31 + std::to_integer<std::uint32_t>(byte);
    }
    EXPECT_EQ(hash, item["hash"].get<std::uint32_t>()) << item;
  }
}

TEST(Sparse, SizeIsWithin15PercentOfEntropy) {
  std::vector<double> densities{0.19, 1};
  for (int i = 0; i < 108; ++i) densities.push_back(0.001 * std::pow(1.05, i));
  for (const std::size_t size : {65'536, 100'000, 131'073, 1'000'000, 100'000'000}) {
    for (const int bits : {1, 2, 4}) {
      for (const double density : densities) {
        const double n = double(size), k = density * n;
        const double index_bits =
            (std::lgamma(n + 1) - std::lgamma(k + 1) - std::lgamma(n - k + 1)) / std::log(2);
        EXPECT_LE(8 * double(message_bytes(density, bits, size)), 1.15 * (index_bits + k * bits))
            << spec(density, bits) << " of " << size;
      }
    }
  }
}

TEST(Sparse, SelectsLargestMagnitudesWithTiesToLowerIndex) {
  constexpr std::size_t size = 16384, k = 256;
  auto cases = test::edge_case_vectors(size);
  cases.push_back({"large only where sampled", Floats(size, 0.1f)});
  for (std::size_t i = 0; i < size; i += 504) cases.back().v[i] = 1 + float(i);
  for (const auto& [name, v] : cases) {
    if (!is_finite(v)) continue;
    std::vector<std::size_t> order(size);
    std::iota(order.begin(), order.end(), 0);
    std::ranges::stable_sort(order, std::greater{}, [&v = v](std::size_t i) { return std::abs(v[i]); });
    const test::Encoded result = encoded(spec(double(k) / size, 1), v);
    for (std::size_t rank = 0; rank < size; ++rank) {
      const std::size_t i = order[rank];
      ASSERT_EQ(result.decoded[i] != 0, rank < k && v[i] != 0) << name << ", element " << i;
    }
  }
}

TEST(Sparse, ContractsAndPreservesZerosOnEveryTarget) {
  for (const std::size_t size : {1, 2, 9, 3001}) {
    for (const auto& edge_case : test::edge_case_vectors(size)) {
      const Floats& v = edge_case.v;
      if (!is_finite(v)) continue;
      for (const auto& codec :
           {spec(0.01, 1), spec(0.3, 2), spec(0.9, 4), spec(1, 1), spec(1, 2), spec(1, 4)}) {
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
  v[3] = v[70'000] = 2;
  v[5] = v.back() = -2;
  for (const double density : {0.01, 1.0}) {
    for (const int bits : {1, 2, 4}) EXPECT_EQ(encoded(spec(density, bits), v).decoded, v);
  }
  EXPECT_EQ(encoded("sparse", {}).message.size(), 3U);
}

TEST(Sparse, LargerBudgetsAreFilledAndReduceTheError) {
  const Floats v = test::normals(70'001);
  const auto compressor = codecs().make("sparse")->make_compressor(layout_of(v.size()));
  double previous_error = squared_norm(v);
  for (const double budget : {0.01, 0.1, 0.5, 0.99, 1.0, 1.13, 1.5, 1.99, 2.0, 3.13, 3.99, 4.0}) {
    const codec::sparse::MessageFormat format(v.size(), codec::sparse::setting_within(v.size(), budget));
    Bytes message(format.bytes());
    Floats input = v;
    kernels::Selection scratch;
    codec::sparse::MessageWriter(format, message)
        .encode({0, format.chunks()}, {input.data(), input.size()}, scratch);
    EXPECT_NEAR(8 * double(message.size()) / double(v.size()), budget, 0.005);
    Floats error = v;
    compressor->decode(message, -1, error);
    EXPECT_LT(squared_norm(error), previous_error) << budget;
    previous_error = squared_norm(error);
  }
}

TEST(Sparse, OnlyDenseAndSmallestSettingsExceedTheBudget) {
  using codec::sparse::bytes_within;
  for (const std::size_t size : {0, 1, 7, 100, 5000, 1'000'003}) {
    const std::size_t smallest = message_bytes(1e-9, 1, size);
    EXPECT_EQ(bytes_within(size, 1e-9), smallest);
    for (const int bits : {1, 2, 4}) EXPECT_EQ(bytes_within(size, bits), message_bytes(1, bits, size));
    for (const double budget : {0.003, 0.4, 1.00001, 1.1, 1.7, 2.00001, 3.0, 3.5, 4.00001, 32.0}) {
      EXPECT_LE(bytes_within(size, budget), std::max(smallest, std::size_t(budget * double(size) / 8)));
    }
  }
}

TEST(Sparse, NonFiniteInputIsRejectedByTheDecoder) {
  for (const auto& edge_case : test::edge_case_vectors(3001)) {
    if (is_finite(edge_case.v)) continue;
    for (const auto& codec : {spec(0.01, 1), spec(0.1, 4), spec(1, 1), spec(1, 2)}) {
      EXPECT_THROW(encoded(codec, edge_case.v), Error) << codec << ", " << edge_case.name;
    }
  }
}

TEST(Sparse, RejectsMalformedMessages) {
  const auto compressor = codecs().make("sparse")->make_compressor(layout_of(7));
  Floats sum(7);
  const auto decode = [&](std::vector<std::uint8_t> message) {
    compressor->decode(std::as_bytes(std::span(message)), 1, sum);
  };
  // Two fields of two bits and a bitmap of five bits.
  EXPECT_THROW(decode({0xff, 0x3f, 3, 0x80, 0x3f, 0x39, 0}), Error) << "bits";
  EXPECT_THROW(decode({0xff, 0x3f, 1, 0x80, 0xbf, 0x39, 0}), Error) << "negative level";
  EXPECT_THROW(decode({0xff, 0x3f, 1, 0x80, 0x7f, 0x39, 0}), Error) << "infinite level";
  EXPECT_THROW(decode({0xff, 0x3f, 1, 0x80, 0x3f, 0x31, 0}), Error) << "repeated index";
  EXPECT_THROW(decode({0xff, 0x3f, 1, 0x80, 0x3f, 0x19, 1}), Error) << "index out of range";
  EXPECT_THROW(decode({0xff, 0x3f, 1, 0x80, 0x3f, 0xb9, 0}), Error) << "too many entries";
  EXPECT_THROW(decode({0xff, 0x3f, 1, 0x80, 0x3f, 0x19, 0}), Error) << "unused field";
  EXPECT_THROW(decode({0xff, 0x3f, 1, 0x80, 0x3f, 0x39, 0x80}), Error) << "padding";
  EXPECT_THROW(decode({0xff, 0xff, 1, 0x80, 0x3f, 2, 0}), Error) << "fallback flag";
  EXPECT_THROW(decode({0xff, 0xff, 1, 0x80, 0x3f, 0, 0x80}), Error) << "dense padding";
  decode({0xff, 0x3f, 1, 0x80, 0x3f, 0x39, 0});
  EXPECT_EQ(sum, (Floats{1, -1, 0, 0, 0, 0, 0}));
  EXPECT_THROW(std::ignore = codecs().make("sparse(bits=3)"), Error);
}

}  // namespace
}  // namespace tacit::sparse_test
