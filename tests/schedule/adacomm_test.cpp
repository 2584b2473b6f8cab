#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cmath>

#include "periods.h"

namespace tacit::adacomm_test {
namespace {

using testing::ElementsAre;

TEST(AdaComm, MatchesReferenceImplementation) {
  expect_golden_periods("adacomm");
}

TEST(AdaComm, ShrinksWithSquareRootOfLoss) {
  EXPECT_THAT(periods_of(run_schedule_with_losses("adacomm", 47, {4, 1, 0.25, 1.0 / 64, 1e-9})),
              ElementsAre(16, 8, 4, 1, 1, 1, 1));
}

TEST(AdaComm, GrowsWithSquareRootOfLrDrop) {
  const auto averages = run_schedule("adacomm", {.steps = 200}, [](long step, long) {
    return AverageStats{step, 1, 0, step < 64 ? 0.4 : 0.1};
  });
  EXPECT_EQ(averages[3].period, 16);
  EXPECT_EQ(averages[4].period, 32);
}

TEST(AdaComm, MovesOppositeToAgaAndLupa) {
  const std::vector<double> falling = {4, 2, 1};
  EXPECT_LT(run_schedule_with_losses("adacomm", 60, falling).back().period, 16);
  EXPECT_GT(run_schedule_with_losses("aga(initial_period=16, warmup=1)", 60, falling).back().period, 16);
  EXPECT_GT(run_schedule_with_losses("lupa(initial_period=16)", 60, falling).back().period, 16);
}

TEST(AdaComm, KeepsPeriodIfRatioIsNotFinite) {
  const auto averages = run_schedule("adacomm", {.steps = 30}, [](long step, long) {
    return step < 16 ? AverageStats{step, 1e-300, 0, 1e-300} : AverageStats{step, 1e300, 0, 1e300};
  });
  EXPECT_EQ(averages.back().period, 16);
}

}  // namespace
}  // namespace tacit::adacomm_test
