#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <nlohmann/json.hpp>

#include "experiment_run.h"
#include "process.h"

namespace tacit::reproduce_a2sgd_test {
namespace {

using nlohmann::json;
using testing::HasSubstr;

TEST(ReproduceA2sgd, WritesEveryMethodOnThreeTasks) {
  const Program tacit;
  const ProcessResult result =
      tacit({"reproduce", "a2sgd", "-n", "2,4", "--trials", "1", "--steps", "20", "--json"});
  ASSERT_EQ(result.code, 0) << result.err;
  const json summary = json::parse(result.out);
  ASSERT_EQ(summary["results"].size(), 6U);
  int four_node_panels = 0;
  for (const json& panel : summary["results"]) {
    ASSERT_EQ(panel["rows"].size(), 8U);
    for (const json& method : panel["rows"]) EXPECT_GT(method["loss"], 0) << method;
    four_node_panels += panel["nodes"] == 4 ? 1 : 0;
  }
  EXPECT_EQ(four_node_panels, 3);
  const auto directory = tacit.directory().path() / "runs/a2sgd-1";
  EXPECT_THAT(TempDirectory::read(directory / "rows.csv"),
              HasSubstr("\n\"iid\",4,\"two_means, every 16\",\"message_bytes\",8\n"));
  EXPECT_EQ(json::parse(TempDirectory::read(directory / "summary.json")), summary);
}

TEST(ReproduceA2sgd, TwoMeansDoesNotLimitDriftAndHurtsSmallModels) {
  ExperimentRun a2sgd("a2sgd", {.trials = 1, .steps = 300});
  a2sgd.run();
  for (const char* part : {"iid", "non-iid"}) {
    EXPECT_NEAR(a2sgd.evaluate("consensus_distance[two_means] / consensus_distance[independent]", part), 1,
                0.33)
        << part;
    EXPECT_LT(
        a2sgd.evaluate("consensus_distance[two_means, every 16] / consensus_distance[independent]", part),
        0.2)
        << part;
    EXPECT_LT(a2sgd.evaluate("consensus_distance[dense]", part), 1e-9);
    EXPECT_EQ(a2sgd.evaluate("message_bytes[two_means]", part), 8);
  }
  EXPECT_GT(a2sgd.evaluate("(mse - consensus_distance)[two_means] / (mse - consensus_distance)[independent]",
                           "few"),
            3);
}

}  // namespace
}  // namespace tacit::reproduce_a2sgd_test
