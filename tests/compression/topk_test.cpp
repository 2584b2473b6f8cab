#include <fmt/core.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <cstring>
#include <numeric>

#include "allocations.h"
#include "base/error.h"
#include "every_target.h"
#include "kernels/select.h"
#include "sparse_cases.h"

namespace tacit::topk_test {
namespace {

using kernels::magnitude;
using test::layout_of;

// The indices and values of a message.
struct Entries {
  std::vector<std::uint32_t> indices;
  std::vector<float> values;
};

Entries parse_entries(const Bytes& message) {
  const std::size_t count = message.size() / 8;
  Entries result{std::vector<std::uint32_t>(count), std::vector<float>(count)};
  if (count == 0) return result;
  std::memcpy(result.indices.data(), message.data(), 4 * count);
  std::memcpy(result.values.data(), message.data() + 4 * count, 4 * count);
  return result;
}

// Computes top-k by a full sort.
Entries reference_topk(const std::vector<float>& v, std::size_t k) {
  std::vector<std::uint32_t> order(v.size());
  std::iota(order.begin(), order.end(), 0U);
  std::sort(order.begin(), order.end(), [&](auto a, auto b) {
    const auto first = magnitude(v[a]), other = magnitude(v[b]);
    return first != other ? first > other : a < b;
  });
  order.resize(k);
  std::sort(order.begin(), order.end());
  Entries result{order, {}};
  for (const std::uint32_t index : order) result.values.push_back(v[index]);
  return result;
}

void expect_bitwise_equal(const std::vector<float>& got, const std::vector<float>& want) {
  ASSERT_EQ(got.size(), want.size());
  for (std::size_t i = 0; i < got.size(); ++i) {
    ASSERT_EQ(std::bit_cast<unsigned>(got[i]), std::bit_cast<unsigned>(want[i])) << "at " << i;
  }
}

std::size_t count_for(double density, std::size_t size) {
  return std::max<std::size_t>(1, static_cast<std::size_t>(density * double(size)));
}

Bytes encoded(const std::string& codec, const std::vector<float>& v, long step = 0) {
  const auto compressor = codecs().make(codec)->make_compressor(layout_of(v.size()));
  Bytes message;
  compressor->encode(0, {.step = step}, {v}, message);
  return message;
}

Bytes message_of(std::vector<std::uint32_t> indices, std::vector<float> values) {
  Bytes message(4 * indices.size() + 4 * values.size());
  std::memcpy(message.data(), indices.data(), 4 * indices.size());
  std::memcpy(message.data() + 4 * indices.size(), values.data(), 4 * values.size());
  return message;
}

TEST(TopK, KeepsTheLargestEntriesAndBreaksTiesByIndex) {
  const Entries got = parse_entries(encoded("topk(0.5)", {1, -3, 2, -2, 0.5f, 2}));
  EXPECT_EQ(got.indices, (std::vector<std::uint32_t>{1, 2, 3}));
  EXPECT_EQ(got.values, (std::vector<float>{-3, 2, -2}));
}

TEST(TopK, EncodesIndicesBeforeValues) {
  EXPECT_EQ(encoded("topk(0.5)", {1, -3, 2, 0}), message_of({1, 2}, {-3, 2}));
}

TEST(TopK, SendsAtLeastOneEntry) {
  EXPECT_EQ(parse_entries(encoded("topk(0.001)", {0, 1, 5})).indices, std::vector<std::uint32_t>{2});
  EXPECT_EQ(parse_entries(encoded("topk(0.001)", {0})).indices, std::vector<std::uint32_t>{0});
  EXPECT_TRUE(encoded("topk", {}).empty());
}

// Runs one step with error feedback. The message and the residual must match a full sort bitwise.
void expect_exact(Compressor& compressor, double density, const std::vector<float>& input, float decay) {
  const std::vector<float> before = test::normals(input.size(), 5);
  std::vector<float> v = input, residual = before;
  for (std::size_t i = 0; i < v.size(); ++i) {
    const float decayed = decay * before[i];
    v[i] = input[i] + decayed;
  }
  Bytes message;
  compressor.encode(0, {}, {input, residual, decay}, message);
  const Entries got = parse_entries(message), want = reference_topk(v, count_for(density, v.size()));
  ASSERT_EQ(got.indices, want.indices);
  expect_bitwise_equal(got.values, want.values);
  for (const std::uint32_t index : want.indices) v[index] = 0;
  expect_bitwise_equal(residual, v);
}

void expect_exact_with_and_without_feedback(const test::EdgeCase& edge_case, double density) {
  const std::size_t size = edge_case.v.size();
  SCOPED_TRACE(fmt::format("{}, {} at {}", edge_case.name, size, density));
  const auto compressor = codecs().make(fmt::format("topk({})", density))->make_compressor(layout_of(size));
  Bytes message;
  compressor->encode(0, {}, {edge_case.v}, message);
  const Entries got = parse_entries(message), want = reference_topk(edge_case.v, count_for(density, size));
  ASSERT_EQ(got.indices, want.indices);
  expect_bitwise_equal(got.values, want.values);
  expect_exact(*compressor, density, edge_case.v, 1);
  expect_exact(*compressor, density, edge_case.v, 0.3f);
}

TEST(TopK, IsExactWithAndWithoutErrorFeedback) {
  for (const std::size_t size : {1, 2, 17, 255, 257, 5000}) {
    for (const test::EdgeCase& edge_case : test::edge_case_vectors(size)) {
      for (const double density : {1e-9, 0.001, 0.01, 0.3, 1.0}) {
        expect_exact_with_and_without_feedback(edge_case, density);
      }
    }
  }
}

TEST(TopK, IsExactIfSampleIsUnrepresentative) {
  for (const test::EdgeCase& edge_case : test::edge_case_vectors(60001)) {
    for (const double density : {0.0002, 0.01}) expect_exact_with_and_without_feedback(edge_case, density);
  }
}

TEST(TopK, IsBitwiseIdenticalAcrossSimdTargets) {
  for (const test::EdgeCase& edge_case : test::edge_case_vectors(20011)) {
    const Bytes want = encoded("topk(0.01)", edge_case.v);
    test::on_every_target([&] { EXPECT_EQ(encoded("topk(0.01)", edge_case.v), want) << edge_case.name; });
  }
}

TEST(TopK, SendsResidualInLaterSteps) {
  const auto compressor = codecs().make("topk(0.25)")->make_compressor(layout_of(4));
  std::vector<float> residual(4), sum(4);
  Bytes message;
  for (int step = 0; step < 4; ++step) {
    const std::vector<float> input = step == 0 ? std::vector<float>{4, 3, 2, 1} : std::vector<float>(4);
    compressor->encode(0, {.step = step}, {input, residual}, message);
    compressor->decode(message, 1, sum);
  }
  EXPECT_EQ(sum, (std::vector<float>{4, 3, 2, 1}));
  EXPECT_EQ(residual, std::vector<float>(4));
}

TEST(TopK, DecodeAddsWeightedValues) {
  const auto compressor = codecs().make("topk(0.5)")->make_compressor(layout_of(4));
  std::vector<float> sum{10, 20, 30, 40};
  compressor->decode(message_of({0, 3}, {1, -2}), 0.5f, sum);
  EXPECT_EQ(sum, (std::vector<float>{10.5f, 20, 30, 39}));
}

TEST(TopK, WarmupQuartersDensityInEachStage) {
  const std::vector<float> v = test::normals(4096);
  const auto sent = [&](long step) { return encoded("topk(density=0.01, warmup=10)", v, step).size() / 8; };
  EXPECT_EQ(sent(0), 1024U);
  EXPECT_EQ(sent(9), 1024U);
  EXPECT_EQ(sent(10), 256U);
  EXPECT_EQ(sent(20), 64U);
  EXPECT_EQ(sent(30), 40U);
  EXPECT_EQ(sent(1'000'000'000'000), 40U);
}

TEST(TopK, AcceptsOnlyMessageSizesOfWarmupStages) {
  const std::vector<float> v = test::normals(4096);
  const auto compressor =
      codecs().make("topk(density=0.01, warmup=10)")->make_compressor(layout_of(v.size()));
  std::vector<float> sum(v.size());
  for (const long step : {0, 10, 20, 30}) {
    EXPECT_NO_THROW(compressor->decode(encoded("topk(density=0.01, warmup=10)", v, step), 1, sum));
  }
  for (const std::string other : {"topk(0.02)", "topk(0.005)", "topk(0.5)"}) {
    EXPECT_THROW(compressor->decode(encoded(other, v), 1, sum), RuntimeError) << other;
  }
}

TEST(TopK, RejectsMalformedMessages) {
  const auto compressor = codecs().make("topk(0.5)")->make_compressor(layout_of(4));
  std::vector<float> sum(4);
  for (const Bytes& malformed :
       {message_of({1, 0}, {1, 1}), message_of({1, 1}, {1, 1}), message_of({0, 4}, {1, 1}),
        message_of({0, 0xffffffff}, {1, 1}), message_of({0}, {1}), message_of({0, 1, 2}, {1, 1, 1}),
        message_of({0, 1}, {1}), Bytes(17), Bytes()}) {
    EXPECT_THROW(compressor->decode(malformed, 1, sum), RuntimeError);
    EXPECT_EQ(sum, std::vector<float>(4));
  }
}

TEST(TopK, DoesNotAllocateInSteadyState) {
  const std::vector<float> v = test::normals(100000);
  std::vector<float> residual(v.size());
  const auto compressor = codecs().make("topk(0.01)")->make_compressor(layout_of(v.size()));
  Bytes message;
  for (int step = 0; step < 3; ++step) compressor->encode(0, {.step = step}, {v, residual}, message);
  const std::size_t before = test::allocations();
  for (int step = 3; step < 10; ++step) compressor->encode(0, {.step = step}, {v, residual}, message);
  EXPECT_EQ(test::allocations(), before);
}

}  // namespace
}  // namespace tacit::topk_test
