#include <gtest/gtest.h>

#include <cmath>
#include <limits>

#include "base/error.h"
#include "runner/tuning.h"

namespace tacit::grid_test {
namespace {

TEST(Grid, ParsesKeyBoundsAndCount) {
  const Grid grid = parse_grid("lr=0.01..1x7");
  EXPECT_EQ(grid.key, "lr");
  const auto values = grid.values();
  ASSERT_EQ(values.size(), 7U);
  EXPECT_DOUBLE_EQ(values.front(), 0.01);
  EXPECT_DOUBLE_EQ(values.back(), 1);
  EXPECT_NEAR(values[3], 0.1, 1e-12);
}

TEST(Grid, RejectsMalformedGrids) {
  for (const char* text : {"", "lr", "lr=1", "lr=0.01..1", "=0.1..1x3", "lr=0..1x3", "lr=1..0.1x3",
                           "lr=0.1..1x2", "lr=a..1x3", "lr=0.1..1x", "lr=0.1..infx5"}) {
    EXPECT_THROW(parse_grid(text), RuntimeError) << text;
  }
}

double bowl(double value) {
  return std::pow(std::log10(value), 2);
}  // minimum at 1

TEST(Tuning, FindsMinimumInsideGrid) {
  const TuningResult tuned = tune({"lr", 0.01, 100, 5}, bowl);
  EXPECT_NEAR(tuned.value, 1, 1e-12);
  EXPECT_EQ(tuned.extended, 0);
  EXPECT_FALSE(tuned.at_boundary);
}

TEST(Tuning, ExtendsGridWhileBestIsAtBoundary) {
  const TuningResult tuned = tune({"lr", 0.001, 0.1, 3}, bowl);
  EXPECT_NEAR(tuned.value, 1, 1e-12);
  EXPECT_EQ(tuned.extended, 2);
  EXPECT_FALSE(tuned.at_boundary);
}

TEST(Tuning, ReportsBoundaryAfterMaxExtensions) {
  const TuningResult tuned = tune({"lr", 1e-9, 1e-7, 3}, bowl);
  EXPECT_EQ(tuned.extended, 4);
  EXPECT_TRUE(tuned.at_boundary);
}

TEST(Tuning, TreatsDivergedRunAsWorst) {
  const TuningResult tuned = tune({"lr", 0.1, 10, 3}, [](double value) {
    return value > 5 ? std::numeric_limits<double>::quiet_NaN() : 1 / value;
  });
  EXPECT_NEAR(tuned.value, 1, 1e-12);
  EXPECT_FALSE(tuned.at_boundary);
}

TEST(Tuning, StopsAtEndOfValidRange) {
  const TuningResult tuned = tune({"momentum", 0.25, 1, 3}, [](double value) {
    if (value > 1) fail("momentum must be at most 1");
    return 1 - value;
  });
  EXPECT_DOUBLE_EQ(tuned.value, 1);
}

}  // namespace
}  // namespace tacit::grid_test
