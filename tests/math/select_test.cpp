#include "math/select.h"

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
using kernels::Picks;
using test::hard_vectors;

constexpr std::size_t sizes[] = {1, 2, 3, 15, 16, 17, 63, 64, 65, 1000, 3001};

// Calls body(v) for every edge-case vector of every size on every SIMD target.
void everywhere(const std::function<void(const std::vector<float>&)>& body) {
  test::on_every_target([&] {
    for (const std::size_t size : sizes) {
      for (const test::Hard& hard : hard_vectors(size)) {
        SCOPED_TRACE(hard.name + ", " + std::to_string(size));
        body(hard.v);
      }
    }
  });
}

std::vector<Magnitude> floors_for(const std::vector<float>& v) {
  return {kernels::below_all, 0, magnitude(v[v.size() / 2]) - 1, magnitude(v[v.size() / 2]),
          magnitude(std::numeric_limits<float>::infinity())};
}

void expect_picks(const Picks& picks, const std::vector<float>& v, IndexRange range,
                  const std::function<bool(float)>& chosen) {
  std::size_t count = 0;
  for (std::size_t i = range.begin; i < range.end; ++i) {
    if (!chosen(v[i])) continue;
    ASSERT_LT(count, picks.count);
    ASSERT_EQ(picks.places[count], i);
    ASSERT_EQ(std::bit_cast<unsigned>(picks.values[count]), std::bit_cast<unsigned>(v[i]));
    ++count;
  }
  ASSERT_EQ(picks.count, count);
}

TEST(Select, SelectsAboveThresholdInIndexOrder) {
  everywhere([](const std::vector<float>& v) {
    for (const Magnitude floor : floors_for(v)) {
      const IndexRange range{v.size() / 3, v.size()};
      Picks picks;
      picks.make_room(v.size());
      kernels::pick_above(v.data(), range, floor, picks);
      expect_picks(picks, v, range, [&](float x) { return magnitude(x) > floor; });
    }
  });
}

TEST(Select, AppendsToSelection) {
  const std::vector<float> v = test::normals(10000);
  Picks picks;
  picks.make_room(v.size());
  for (std::size_t i = 0; i < v.size(); i += 1000)
    kernels::pick_above(v.data(), {i, i + 1000}, magnitude(2), picks);
  expect_picks(picks, v, {0, v.size()}, [](float x) { return magnitude(x) > magnitude(2); });
}

TEST(Select, ExtractsFromUpdatedResidual) {
  everywhere([](const std::vector<float>& fresh) {
    for (const float fade : {1.0f, 0.3f}) {
      std::vector<float> memory = test::normals(fresh.size(), 4), v = memory;
      for (std::size_t i = 0; i < v.size(); ++i) {
        const float kept = fade * memory[i];
        v[i] = fresh[i] + kept;
      }
      const Magnitude floor = magnitude(v[0]) - 1;
      Picks picks;
      picks.make_room(v.size());
      kernels::take_above({fresh.data(), memory.data(), fade}, {0, v.size()}, floor, picks);
      for (std::size_t i = 0; i < v.size(); ++i) {
        const float left = magnitude(v[i]) > floor ? 0.0f : v[i];
        ASSERT_EQ(std::bit_cast<unsigned>(memory[i]), std::bit_cast<unsigned>(left)) << i;
      }
      expect_picks(picks, v, {0, v.size()}, [&](float x) { return magnitude(x) > floor; });
    }
  });
}

TEST(Select, FindsNthLargestAndTies) {
  for (const std::size_t size : sizes) {
    for (const test::Hard& hard : hard_vectors(size)) {
      std::vector<Magnitude> sorted;
      for (const float x : hard.v) sorted.push_back(magnitude(x));
      std::sort(sorted.rbegin(), sorted.rend());
      for (const std::size_t n : {std::size_t{1}, (size + 1) / 2, (size + 9) / 10, size}) {
        const Magnitude want = sorted[n - 1];
        const auto larger = std::lower_bound(sorted.begin(), sorted.end(), want, std::greater<>());
        const kernels::Rank rank = kernels::nth_largest(hard.v, n);
        ASSERT_EQ(rank.magnitude, want) << hard.name << ", " << n << " of " << size;
        ASSERT_EQ(rank.ties, n - std::size_t(larger - sorted.begin())) << hard.name;
      }
    }
  }
}

Moments moments_of(const std::vector<float>& v, std::size_t piece) {
  Moments moments;
  moments.centre = static_cast<double>(v[0]);
  for (std::size_t i = 0; i < v.size(); i += piece) {
    kernels::add_moments(v.data() + i, std::min(piece, v.size() - i), moments);
  }
  return moments;
}

TEST(Select, MomentsAreIndependentOfChunkingAndSimdTarget) {
  const std::vector<float> v = test::normals(13001);
  std::vector<double> gaps, squares;
  for (const float x : v) gaps.push_back(double(x) - double(v[0]));
  for (const double gap : gaps) squares.push_back(gap * gap);
  test::on_every_target([&] {
    for (const std::size_t piece : {std::size_t{4096}, std::size_t{8192}, v.size()}) {
      const Moments moments = moments_of(v, piece);
      EXPECT_EQ(moments.sums.total(), test::tree_sum(gaps));
      EXPECT_EQ(moments.squares.total(), test::tree_sum(squares));
    }
  });
}

TEST(Select, MomentsMatchDefinition) {
  const Moments moments = moments_of({1, 2, 3, 6}, 4096);
  EXPECT_DOUBLE_EQ(moments.mean(), 3);
  EXPECT_DOUBLE_EQ(moments.deviation(), std::sqrt(3.5));
}

TEST(Select, ConstantInputHasZeroStddev) {
  for (const std::size_t size : sizes) {
    const Moments moments = moments_of(std::vector<float>(size, 0.1f), 4096);
    EXPECT_EQ(moments.mean(), static_cast<double>(0.1f));
    EXPECT_EQ(moments.deviation(), 0);
  }
}

TEST(Select, StddevIsAccurateWithLargeMean) {
  std::vector<float> v(10000);
  for (std::size_t i = 0; i < v.size(); ++i) v[i] = 1e7f + float(i % 2);
  EXPECT_DOUBLE_EQ(moments_of(v, 4096).deviation(), 0.5);
}

}  // namespace
}  // namespace tacit::select_test
