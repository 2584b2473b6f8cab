#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <nlohmann/json.hpp>

#include "played.h"
#include "program.h"

namespace tacit::reproduce_a2sgd_test {
namespace {

using nlohmann::json;
using testing::HasSubstr;

TEST(ReproduceA2sgd, WritesEveryMethodOnThreeTasks) {
  const Program tacit;
  const Ran ran = tacit({"reproduce", "a2sgd", "-n", "2,4", "--trials", "1", "--steps", "20", "--json"});
  ASSERT_EQ(ran.code, 0) << ran.err;
  const json found = json::parse(ran.out);
  ASSERT_EQ(found["results"].size(), 6U);
  int wide = 0;
  for (const json& panel : found["results"]) {
    ASSERT_EQ(panel["rows"].size(), 8U);
    for (const json& method : panel["rows"]) EXPECT_GT(method["loss"], 0) << method;
    wide += panel["nodes"] == 4 ? 1 : 0;
  }
  EXPECT_EQ(wide, 3);
  const auto folder = tacit.folder().path() / "runs/a2sgd-1";
  EXPECT_THAT(ScratchFolder::read(folder / "rows.csv"),
              HasSubstr("\n\"iid\",4,\"two_means, every 16\",\"message_bytes\",8\n"));
  EXPECT_EQ(json::parse(ScratchFolder::read(folder / "summary.json")), found);
}

TEST(ReproduceA2sgd, TwoMeansDoesNotLimitDriftAndHurtsSmallModels) {
  Played a2sgd("a2sgd", {.trials = 1, .steps = 300});
  a2sgd.play();
  for (const char* part : {"iid", "non-iid"}) {
    EXPECT_NEAR(a2sgd.number("consensus_distance[two_means] / consensus_distance[independent]", part), 1, 0.33)
        << part;
    EXPECT_LT(a2sgd.number("consensus_distance[two_means, every 16] / consensus_distance[independent]", part), 0.2)
        << part;
    EXPECT_LT(a2sgd.number("consensus_distance[dense]", part), 1e-9);
    EXPECT_EQ(a2sgd.number("message_bytes[two_means]", part), 8);
  }
  EXPECT_GT(a2sgd.number("(mse - consensus_distance)[two_means] / (mse - consensus_distance)[independent]", "few"),
            3);
}

}  // namespace
}  // namespace tacit::reproduce_a2sgd_test
