#include <gtest/gtest.h>

#include "experiment_run.h"
#include "files/log_record.h"

namespace tacit::adpsgd_test {
namespace {

ExperimentRun& small() {
  static ExperimentRun experiment("adpsgd", {.nodes = {16}, .trials = 2, .steps = 1600, .part = "drops"});
  static const bool done = (experiment.run(), true);
  (void)done;
  return experiment;
}

TEST(Adpsgd, MatchesConsensusOfPeriodFourWithFewerAveragesAfterLrDrops) {
  const std::vector<experiments::Claim> claims = evaluate_claims(small().panel());
  EXPECT_EQ(claims.size(), 5U);
  for (const experiments::Claim& claim : claims)
    EXPECT_TRUE(claim.holds()) << claim.description << ": " << claim.measured;
}

TEST(Adpsgd, IsComparedWithConstantPeriodOfEqualAverageCount) {
  ASSERT_EQ(small().panel().rows.size(), 4U);
  EXPECT_NEAR(small().evaluate("averages[matched period] / averages[adaptive]"), 1, 0.1);
  EXPECT_GT(small().evaluate("distance_before[matched period] / distance_before[adaptive]"), 1.2);
}

TEST(Adpsgd, ConsensusDistanceIsLargerBeforeAveraging) {
  for (const experiments::Row& row : small().panel().rows) {
    EXPECT_GT(small().evaluate("distance_before[" + row.name + "]"),
              small().evaluate("distance_after[" + row.name + "]"));
    EXPECT_GT(small().evaluate("distance_after[" + row.name + "]"), 0);
  }
}

TEST(Adpsgd, RecordingConsensusDoesNotChangeResults) {
  const Workload workload = make_workload("logistic(iid=true, batch=4)", "sim", 16, 0);
  Recipe recipe;
  set(recipe, "schedule", "every(4)");
  set(recipe, "inner", "sgd(lr=0.1, schedule=step(milestones=[800, 1200]))");
  RunOptions options;
  options.steps = 1600;
  MemorySink curve;
  Sink* sinks[] = {&curve};
  const StopFlag stop;
  tacit::TaskRun(workload, "plain", recipe, options).train(sinks, stop);
  EXPECT_EQ(curve.records().back().error, small().panel().rows[1].runs[0].records.back().error);
}

TEST(Adpsgd, IsExpectedToAverage570TimesIn4000Steps) {
  ExperimentRun full("adpsgd", {});
  EXPECT_EQ(full.panel("drops").steps, 4000);
  EXPECT_EQ(full.evaluate("paper.averages", "drops"), 570);
  EXPECT_FALSE(full.panel("drops").resized);
  EXPECT_TRUE(small().panel().resized);
}

}  // namespace
}  // namespace tacit::adpsgd_test
