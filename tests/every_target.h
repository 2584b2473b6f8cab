// Runs a test body for every SIMD target of this machine, and provides the reference summation order.
#pragma once

#include <gtest/gtest.h>
#include <hwy/targets.h>

#include <algorithm>
#include <bit>
#include <cstdint>
#include <vector>

namespace tacit::test {

template <class Body>
void on_every_target(Body body) {
  for (std::int64_t remaining = hwy::SupportedTargets(); remaining != 0; remaining &= remaining - 1) {
    const std::int64_t target = remaining & -remaining;
    hwy::SetSupportedTargetsForTest(target);
    SCOPED_TRACE(hwy::TargetName(target));
    body();
  }
  hwy::SetSupportedTargetsForTest(0);
}

// Expects bitwise identical results from `make` on every SIMD target.
template <class Make>
void expect_same_on_every_target(Make make) {
  const std::vector<float> first = make();
  on_every_target([&] {
    const std::vector<float> other = make();
    ASSERT_EQ(other.size(), first.size());
    for (std::size_t i = 0; i < first.size(); ++i) {
      ASSERT_EQ(std::bit_cast<unsigned>(other[i]), std::bit_cast<unsigned>(first[i])) << "at " << i;
    }
  });
}

// Sums blocks of 4,096 elements in sixteen lanes each, then adds the block sums pairwise.
inline double tree_sum(const std::vector<double>& terms) {
  std::vector<double> sums;
  for (std::size_t begin = 0; begin < terms.size(); begin += 4096) {
    double lanes[16] = {}, sum = 0;
    for (std::size_t i = begin; i < std::min(begin + 4096, terms.size()); ++i) lanes[i % 16] += terms[i];
    for (const double lane : lanes) sum += lane;
    sums.push_back(sum);
  }
  while (sums.size() > 1) {
    std::vector<double> pairs;
    for (std::size_t k = 0; k < sums.size(); k += 2) {
      pairs.push_back(k + 1 < sums.size() ? sums[k] + sums[k + 1] : sums[k]);
    }
    sums = pairs;
  }
  return sums.empty() ? 0 : sums[0];
}

}  // namespace tacit::test
