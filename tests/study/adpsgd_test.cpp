#include <gtest/gtest.h>

#include "played.h"
#include "session/sample.h"

namespace tacit::adpsgd_test {
namespace {

Played& small() {
  static Played played("adpsgd", {.nodes = {16}, .trials = 2, .steps = 1600, .part = "drops"});
  static const bool done = (played.play(), true);
  (void)done;
  return played;
}

TEST(Adpsgd, MatchesConsensusOfPeriodFourWithFewerAveragesAfterLrDrops) {
  const std::vector<study::Claim> claims = claims_of(small().panel());
  EXPECT_EQ(claims.size(), 5U);
  for (const study::Claim& claim : claims) EXPECT_TRUE(claim.holds()) << claim.what << ": " << claim.measured;
}

TEST(Adpsgd, IsComparedWithConstantPeriodOfEqualAverageCount) {
  ASSERT_EQ(small().panel().rows.size(), 4U);
  EXPECT_NEAR(small().number("averages[matched period] / averages[adaptive]"), 1, 0.1);
  EXPECT_GT(small().number("distance_before[matched period] / distance_before[adaptive]"), 1.2);
}

TEST(Adpsgd, ConsensusDistanceIsLargerBeforeAveraging) {
  for (const study::Row& row : small().panel().rows) {
    EXPECT_GT(small().number("distance_before[" + row.name + "]"),
              small().number("distance_after[" + row.name + "]"));
    EXPECT_GT(small().number("distance_after[" + row.name + "]"), 0);
  }
}

TEST(Adpsgd, RecordingConsensusDoesNotChangeResults) {
  const Workload workload = make_workload("logistic(iid=true, batch=4)", "sim", 16, 0);
  Recipe recipe;
  set(recipe, "schedule", "every(4)");
  set(recipe, "inner", "sgd(lr=0.1, schedule=step(milestones=[800, 1200]))");
  RunOptions options;
  options.steps = 1600;
  Curve curve;
  Sink* sinks[] = {&curve};
  const StopFlag stop;
  tacit::Run(workload, "plain", recipe, options).train(sinks, stop);
  EXPECT_EQ(curve.samples().back().error, small().panel().rows[1].runs[0].samples.back().error);
}

TEST(Adpsgd, IsExpectedToAverage570TimesIn4000Steps) {
  Played usual("adpsgd", {});
  EXPECT_EQ(usual.panel("drops").steps, 4000);
  EXPECT_EQ(usual.number("paper.averages", "drops"), 570);
  EXPECT_FALSE(usual.panel("drops").resized);
  EXPECT_TRUE(small().panel().resized);
}

}  // namespace
}  // namespace tacit::adpsgd_test
