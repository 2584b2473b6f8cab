#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cmath>

#include "periods.h"

namespace tacit::lupa_test {
namespace {

using testing::ElementsAre;

TEST(Lupa, MatchesReferenceImplementation) {
  expect_golden_periods("lupa");
}

TEST(Lupa, GrowsWithCubeRootOfLossRatio) {
  EXPECT_THAT(periods_of(run_schedule_with_losses("lupa", 91 + 91 + 182, {8, 1, 1})),
              ElementsAre(91, 182, 182));
  EXPECT_THAT(periods_of(run_schedule_with_losses("lupa(initial_period=10)", 60, {27, 1, 1})),
              ElementsAre(10, 30, 30, 30));
}

TEST(Lupa, AdaptsFromSecondAverageWithoutSmoothing) {
  EXPECT_THAT(periods_of(run_schedule_with_losses("lupa(initial_period=2)", 12, {1, 8, 1, 0.125})),
              ElementsAre(2, 1, 2, 4, 4, 4));
}

TEST(Lupa, SubtractsLossFloor) {
  EXPECT_EQ(
      run_schedule_with_losses("lupa(initial_period=10, loss_floor=0.5)", 100, {8.5, 1.5}).back().period, 20);
  EXPECT_EQ(
      run_schedule_with_losses("lupa(initial_period=10, loss_floor=0.5)", 100, {8.5, 0.5}).back().period, 10);
}

TEST(Lupa, ShortensLastPeriodToAverageOnLastStep) {
  const auto averages = run_schedule_with_losses("lupa", 5469, {1, 0.9, 0.8, 0.5, 0.35});
  EXPECT_EQ(averages.back().step, 5468);
  EXPECT_LT(averages.size(), 60U);
}

}  // namespace
}  // namespace tacit::lupa_test
