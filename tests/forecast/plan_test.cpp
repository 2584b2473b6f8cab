// End-to-end tests of `tacit plan` and `tacit simulate`.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <nlohmann/json.hpp>

#include "program.h"

namespace tacit::plan_test {
namespace {

using nlohmann::json;
using testing::HasSubstr;

json planned(const std::vector<std::string>& words) {
  const Program tacit;
  std::vector<std::string> all = {"plan", "--json"};
  all.insert(all.end(), words.begin(), words.end());
  const Ran ran = tacit(all);
  EXPECT_EQ(ran.code, 0) << ran.err;
  return json::parse(ran.out);
}

TEST(Plan, RecommendsParallelSgdOnlyOnFastNetwork) {
  const json slow =
      planned({"local", "gossip", "--gbit", "0.1", "-n", "8", "--step-ms", "0.5", "--pilot", "60"});
  EXPECT_NE(slow["recommendation"]["recipe"], "parallel");
  EXPECT_GT(slow["recommendation"]["predicted_speedup"], 1.5);
  const json fast = planned({"local", "--gbit", "100", "-n", "8", "--step-ms", "50", "--pilot", "60"});
  EXPECT_EQ(fast["recommendation"]["recipe"], "parallel");
  EXPECT_THAT(fast["recommendation"]["flags"], HasSubstr("--gradients 'bf16"));
}

TEST(Plan, ConsidersAllApplicableRecipesByDefault) {
  const json plan = planned({"-n", "6", "--step-ms", "5", "--pilot", "0"});
  EXPECT_GT(plan["methods"].size(), 25U);
  EXPECT_TRUE(plan["skipped"].contains("hierarchical"));
}

TEST(Plan, AcceptsParameterCountInsteadOfTask) {
  const json plan = planned({"parallel", "local", "--parameters", "25e6", "--step-ms", "150", "--gbit", "1"});
  EXPECT_NEAR(plan["parameters"].get<double>(), 25e6, 1e4);
  EXPECT_EQ(plan["recommendation"]["recipe"], "local");
  EXPECT_THAT(plan["recommendation"]["reason"], HasSubstr("only a pilot run on a task can verify"));
}

TEST(Plan, PilotUsesWholeHosts) {
  const json plan = planned({"local", "--world", "sim(nodes=18, nodes_per_host=3, gbit_per_s=0.1)", "--pilot", "50"});
  EXPECT_EQ(plan["pilot"]["nodes"], 15);
  EXPECT_THAT(plan["recommendation"]["command"], HasSubstr("tacit run --task 'mlp' -n 18"));
}

TEST(Plan, ReadsBenchNetOutput) {
  const Program tacit;
  const Ran measured = tacit({"bench", "net", "--world", "sim(nodes=4, gbit_per_s=0.2)", "--sizes", "4..1M",
                              "--topology", "one_peer", "--json", "net.json"});
  ASSERT_EQ(measured.code, 0) << measured.err;
  const Ran ran = tacit({"simulate", "parallel", "--network", "net.json", "--json"});
  ASSERT_EQ(ran.code, 0) << ran.err;
  const json found = json::parse(ran.out);
  EXPECT_EQ(found["nodes"], 4);
  const Ran trained =
      tacit({"run", "--method", "parallel", "--world", "sim(nodes=4, gbit_per_s=0.2)", "--json"});
  const json run = json::parse(trained.out);
  EXPECT_NEAR(found["methods"][0]["time_s"].get<double>() / run["time_s"].get<double>(), 1, 0.02);
}

// On the `sim` backend, the waiting time is exactly predictable.
TEST(Plan, RunComparesMeasuredAndPredictedWaiting) {
  const Program tacit;
  const Ran ran = tacit({"run", "--steps", "50", "--nodes", "4", "--json"});
  ASSERT_EQ(ran.code, 0) << ran.err;
  const json step = json::parse(ran.out)["step_time"];
  EXPECT_GT(step["waited_s"], 0);
  EXPECT_NEAR(step["predicted_s"].get<double>() / step["waited_s"].get<double>(), 1, 1e-3);
  EXPECT_FALSE(step.contains("reason"));
  const Ran threads = tacit({"run", "--steps", "50", "--world", "threads(nodes=2)"});
  EXPECT_THAT(threads.out, HasSubstr("predicted"));
}

TEST(Plan, RejectsInvalidArguments) {
  const auto refused = [](const std::vector<std::string>& words, const std::string& part) {
    const Program tacit;
    const Ran ran = tacit(words);
    EXPECT_EQ(ran.code, 2) << ran.out;
    EXPECT_THAT(ran.err, HasSubstr(part));
  };
  refused({"plan", "--gbit", "0"}, "--gbit");
  refused({"plan", "--network", "none.json"}, "tacit bench net --json");
  refused({"plan", "--parameters", "1000"}, "--step-ms");
  refused({"plan", "--gbit", "nan"}, "above 0");
  refused({"plan", "-n", "1"}, "at least two nodes");
  refused({"plan", "local", "--inner", "sgd(lr=0)"}, "did not decrease");
  refused({"plan", "--world", "tcp"}, "--network FILE");
  refused({"plan", "gosip"}, "did you mean 'gossip'?");
  refused({"simulate", "hierarchical", "-n", "7"}, "group");
}

TEST(ReproduceHours, PredictsPublishedTrainingTimes) {
  const Program tacit;
  const Ran ran = tacit({"reproduce", "hours", "--json"});
  ASSERT_EQ(ran.code, 0) << ran.err;
  int held = 0;
  const json document = json::parse(ran.out);
  for (const json& part : document["results"]) {
    for (const json& claim : part["claims"]) {
      held += claim["as_expected"].get<bool>() ? 1 : 0;
      EXPECT_TRUE(claim["as_expected"].get<bool>() || claim.contains("remark")) << claim;
    }
  }
  EXPECT_GT(held, 25);
}

}  // namespace
}  // namespace tacit::plan_test
