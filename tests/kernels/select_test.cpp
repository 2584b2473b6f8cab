#include "kernels/select.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <functional>

#include "every_target.h"
#include "sparse_cases.h"

namespace tacit::select_test {
namespace {

using kernels::IndexRange;
using kernels::Magnitude;
using kernels::magnitude;
using kernels::Moments;
using kernels::Selection;
using test::edge_case_vectors;

constexpr std::size_t sizes[] = {1, 2, 3, 15, 16, 17, 63, 64, 65, 1000, 3001, 20011};

// Calls body(v) for every edge-case vector of every size on every SIMD target.
void for_all_cases(const std::function<void(const std::vector<float>&)>& body) {
  test::on_every_target([&] {
    for (const std::size_t size : sizes) {
      for (const test::EdgeCase& edge_case : edge_case_vectors(size)) {
        SCOPED_TRACE(edge_case.name + ", " + std::to_string(size));
        body(edge_case.v);
      }
    }
  });
}

std::vector<Magnitude> thresholds_for(const std::vector<float>& v) {
  return {kernels::no_threshold, 0, magnitude(v[v.size() / 2]) - 1, magnitude(v[v.size() / 2]),
          magnitude(std::numeric_limits<float>::infinity())};
}

void expect_selection(const Selection& selection, const std::vector<float>& v, IndexRange range,
                      const std::function<bool(float)>& predicate) {
  std::size_t count = 0;
  for (std::size_t i = range.begin; i < range.end; ++i) {
    if (!predicate(v[i])) continue;
    ASSERT_LT(count, selection.count);
    ASSERT_EQ(selection.indices[count], i);
    ASSERT_EQ(std::bit_cast<unsigned>(selection.values[count]), std::bit_cast<unsigned>(v[i]));
    ++count;
  }
  ASSERT_EQ(selection.count, count);
}

TEST(Select, SelectsAboveThresholdInIndexOrder) {
  for_all_cases([](const std::vector<float>& v) {
    for (const Magnitude threshold : thresholds_for(v)) {
      const IndexRange range{v.size() / 3, v.size()};
      Selection selection;
      selection.reserve(v.size());
      kernels::select_above(v.data(), range, threshold, selection);
      expect_selection(selection, v, range, [&](float x) { return magnitude(x) > threshold; });
    }
  });
}

TEST(Select, AppendsToSelection) {
  const std::vector<float> v = test::normals(10000);
  Selection selection;
  selection.reserve(v.size());
  for (std::size_t i = 0; i < v.size(); i += 1000)
    kernels::select_above(v.data(), {i, i + 1000}, magnitude(2), selection);
  expect_selection(selection, v, {0, v.size()}, [](float x) { return magnitude(x) > magnitude(2); });
}

TEST(Select, ExtractsFromUpdatedResidual) {
  for_all_cases([](const std::vector<float>& input) {
    for (const float decay : {1.0f, 0.3f}) {
      std::vector<float> residual = test::normals(input.size(), 4), v = residual;
      for (std::size_t i = 0; i < v.size(); ++i) {
        const float decayed = decay * residual[i];
        v[i] = input[i] + decayed;
      }
      const Magnitude threshold = magnitude(v[0]) - 1;
      Selection selection;
      selection.reserve(v.size());
      kernels::extract_above({input.data(), residual.data(), decay}, {0, v.size()}, threshold, selection);
      for (std::size_t i = 0; i < v.size(); ++i) {
        const float expected = magnitude(v[i]) > threshold ? 0.0f : v[i];
        ASSERT_EQ(std::bit_cast<unsigned>(residual[i]), std::bit_cast<unsigned>(expected)) << i;
      }
      expect_selection(selection, v, {0, v.size()}, [&](float x) { return magnitude(x) > threshold; });
    }
  });
}

TEST(Select, FindsNthLargestAndTies) {
  for_all_cases([](const std::vector<float>& v) {
    std::vector<Magnitude> sorted;
    for (const float x : v) sorted.push_back(magnitude(x));
    std::sort(sorted.rbegin(), sorted.rend());
    for (const std::size_t n : {std::size_t{1}, (v.size() + 1) / 2, (v.size() + 9) / 10, v.size()}) {
      const Magnitude want = sorted[n - 1];
      const auto larger = std::lower_bound(sorted.begin(), sorted.end(), want, std::greater<>());
      const kernels::Cutoff cutoff = kernels::nth_largest(v, n);
      ASSERT_EQ(cutoff.magnitude, want) << n;
      ASSERT_EQ(cutoff.ties, n - std::size_t(larger - sorted.begin())) << n;
    }
  });
}

Moments moments_of(const std::vector<float>& v, std::size_t chunk) {
  Moments moments;
  moments.center = static_cast<double>(v[0]);
  for (std::size_t i = 0; i < v.size(); i += chunk) {
    kernels::add_moments(v.data() + i, std::min(chunk, v.size() - i), moments);
  }
  return moments;
}

TEST(Select, MomentsAreIndependentOfChunkingAndSimdTarget) {
  const std::vector<float> v = test::normals(13001);
  std::vector<double> gaps, squares;
  for (const float x : v) gaps.push_back(double(x) - double(v[0]));
  for (const double gap : gaps) squares.push_back(gap * gap);
  test::on_every_target([&] {
    for (const std::size_t chunk : {std::size_t{4096}, std::size_t{8192}, v.size()}) {
      const Moments moments = moments_of(v, chunk);
      EXPECT_EQ(moments.sums.total(), test::tree_sum(gaps));
      EXPECT_EQ(moments.squares.total(), test::tree_sum(squares));
    }
  });
}

TEST(Select, MomentsMatchDefinition) {
  const Moments moments = moments_of({1, 2, 3, 6}, 4096);
  EXPECT_DOUBLE_EQ(moments.mean(), 3);
  EXPECT_DOUBLE_EQ(moments.stddev(), std::sqrt(3.5));
}

TEST(Select, ConstantInputHasZeroStddev) {
  for (const std::size_t size : sizes) {
    const Moments moments = moments_of(std::vector<float>(size, 0.1f), 4096);
    EXPECT_EQ(moments.mean(), static_cast<double>(0.1f));
    EXPECT_EQ(moments.stddev(), 0);
  }
}

TEST(Select, StddevIsAccurateWithLargeMean) {
  std::vector<float> v(10000);
  for (std::size_t i = 0; i < v.size(); ++i) v[i] = 1e7f + float(i % 2);
  EXPECT_DOUBLE_EQ(moments_of(v, 4096).stddev(), 0.5);
}

}  // namespace
}  // namespace tacit::select_test
