// Tests when the planner recommends reducing communication.
#include "planner/planner.h"

#include <gtest/gtest.h>

#include <cmath>

#include "method/recipe.h"
#include "optimizers/optimizers.h"

namespace tacit::test::planner_test {
namespace {

SimSettings sim_with(const std::string& arguments) {
  Args args(parse_spec("sim(" + arguments + ")"));
  return parse_sim_settings(args);
}

// Returns a scenario with a million parameters, in which all methods except parallel SGD need `step_ratio`
// times as many steps.
Scenario make_scenario(const std::string& backend, double step_ratio) {
  Scenario scenario;
  scenario.layout.add("model", 1000, 1000);
  scenario.cluster = {sim_with(backend)};
  scenario.estimate_steps = [step_ratio](const std::string&, const Recipe&, double) {
    return StepRatio{1, step_ratio};
  };
  return scenario;
}

std::vector<Estimate> evaluate_all(const Planner& planner, const std::vector<std::string>& names) {
  std::vector<Estimate> estimates;
  for (const std::string& name : names)
    estimates.push_back(planner.evaluate(name, make_method(load_recipe(name))));
  return estimates;
}

const std::vector<std::string> basic_recipes = {"parallel", "local", "gossip", "gossip-pga"};

TEST(Planner, PrefersParallelSgdWhenComputeDominates) {
  const Planner planner(make_scenario("nodes=8, gbit_per_s=100, step_ms=50", 1.05));
  const Recommendation recommendation = recommend(planner, evaluate_all(planner, basic_recipes));
  EXPECT_EQ(recommendation.recipe, "parallel");
  EXPECT_NE(recommendation.reason.find("no method is faster here, but some are below"), std::string::npos)
      << recommendation.reason;
}

TEST(Planner, PrefersParallelSgdWhenExtraStepsOutweighSavings) {
  const Planner planner(make_scenario("nodes=8, gbit_per_s=1, step_ms=20", 3));
  EXPECT_EQ(recommend(planner, evaluate_all(planner, basic_recipes)).recipe, "parallel");
}

TEST(Planner, PrefersParallelSgdWhenLatencyDominates) {
  const Planner planner(make_scenario("nodes=2, gbit_per_s=400, latency_us=1, step_ms=1", 1.05));
  EXPECT_EQ(recommend(planner, evaluate_all(planner, {"gossip", "gossip-pga"})).recipe, "parallel");
}

TEST(Planner, PrefersLocalSgdOnSlowLinks) {
  const Planner planner(make_scenario("nodes=32, gbit_per_s=0.1, step_ms=5", 1.05));
  const Recommendation recommendation = recommend(planner, evaluate_all(planner, basic_recipes));
  EXPECT_EQ(recommendation.recipe, "local");
  EXPECT_GT(recommendation.speedup, 2.5);
}

// Parallel SGD takes about 285 ms per step, and `local` about 98 ms.
TEST(Planner, PrefersOneMachineUnlessTheClusterBeatsGradientAccumulation) {
  const Planner planner(make_scenario("nodes=8, gbit_per_s=0.1, step_ms=5", 1));
  EXPECT_NEAR(planner.one_machine().time_s(1), 8 * 0.005, 1e-12);
  const Recommendation recommendation = recommend(planner, evaluate_all(planner, basic_recipes));
  EXPECT_TRUE(recommendation.one_machine);
  EXPECT_NEAR(recommendation.speedup, 285.0 / 40, 0.1);
  const Planner slower_steps(make_scenario("nodes=8, gbit_per_s=0.1, step_ms=20", 1));
  EXPECT_FALSE(recommend(slower_steps, evaluate_all(slower_steps, basic_recipes)).one_machine);
}

TEST(Planner, PrefersOneMachineIfALargerBatchSavesFewSteps) {
  const auto prefers_one_machine = [](StepRatio steps) {
    Scenario scenario = make_scenario("nodes=8, gbit_per_s=1, step_ms=10", 3);
    scenario.one_machine_steps = steps;
    const Planner planner(scenario);
    EXPECT_LE(planner.one_machine().steps->high, 8);
    return recommend(planner, {}).one_machine;
  };
  EXPECT_TRUE(prefers_one_machine({1, 2}));
  EXPECT_FALSE(prefers_one_machine({1, INFINITY}));
}

TEST(Planner, CountsAllNodesOfAHostAsOneMachine) {
  const Planner planner(make_scenario("nodes=8, nodes_per_host=4, gbit_per_s=0.1, step_ms=50", 1));
  EXPECT_EQ(planner.one_machine().nodes, 4);
  EXPECT_NEAR(planner.one_machine().time_s(1), 2 * 0.05, 0.001);
  const Planner one_host(make_scenario("nodes=4, nodes_per_host=4, step_ms=50", 1));
  EXPECT_FALSE(recommend(one_host, {}).one_machine) << "it is the cluster";
}

// Tuned parallel SGD overlaps all but one bucket of its 2 MB; `local` sends 4 MB once per period.
TEST(Planner, FindsBreakEvenBandwidth) {
  const Planner planner(make_scenario("nodes=8, gbit_per_s=1, latency_us=0, step_ms=10", 1));
  const Estimate local = evaluate_all(planner, {"local"}).front();
  ASSERT_GT(local.faster_range->to, 0);
  ASSERT_TRUE(std::isfinite(local.faster_range->to));
  const Cluster break_even = with_bandwidth(planner.scenario().cluster, local.faster_range->to);
  const double local_s = planner.step_s(make_method(load_recipe("local")), break_even);
  EXPECT_NEAR(planner.parallel_s(break_even) / local_s, min_useful_speedup, 0.03);
}

TEST(Planner, EstimatesStepCountOnlyForFasterMethods) {
  Scenario scenario = make_scenario("nodes=8, gbit_per_s=1, step_ms=10", 1);
  std::vector<std::string> tried;
  scenario.estimate_steps = [&](const std::string& name, const Recipe&, double max_ratio) {
    tried.push_back(name);
    EXPECT_GT(max_ratio, 1);
    return StepRatio{};
  };
  (void)evaluate_all(Planner(scenario), {"parallel", "local", "gossip-ring"});
  EXPECT_EQ(tried, std::vector<std::string>{"local"});
}

TEST(Planner, NotesAssumptionWithoutPilot) {
  Scenario scenario = make_scenario("nodes=32, gbit_per_s=0.1, step_ms=50", 1);
  scenario.estimate_steps = {};
  const Planner planner(scenario);
  EXPECT_NE(recommend(planner, evaluate_all(planner, basic_recipes)).reason.find("only a pilot"),
            std::string::npos);
}

TEST(Planner, FitsPeriodAndTopologyToTheNetwork) {
  const Planner slow(make_scenario("nodes=8, gbit_per_s=0.1, step_ms=5", 1.1));
  const auto tuned = tune_recipe(slow, Recipe{}.inner);
  ASSERT_TRUE(tuned);
  EXPECT_EQ(tuned->arguments, "schedule=every(64), delay=3, global_codec=bf16");
  EXPECT_FALSE(
      tune_recipe(Planner(make_scenario("nodes=8, gbit_per_s=100, step_ms=50", 1.1)), Recipe{}.inner));
}

TEST(Planner, HasNoBreakEvenForRecipeThatMissesTargetLoss) {
  const Planner planner(make_scenario("nodes=8, gbit_per_s=0.1, step_ms=50", INFINITY));
  EXPECT_FALSE(evaluate_all(planner, {"local"}).front().faster_range);
  EXPECT_EQ(recommend(planner, evaluate_all(planner, basic_recipes)).recipe, "parallel");
}

TEST(Pilot, NeedsMoreStepsOnOneNodeOnlyIfGradientsAreNoisy) {
  const StopFlag no_stop;
  const auto steps_alone = [&](const std::string& task) {
    return Pilot({task, 8, 80, parse_spec("sgd(lr=0.05)"), 0}, no_stop).estimate_steps_on(1);
  };
  EXPECT_LT(steps_alone("mlp(batch=256)").high, 1.5);
  EXPECT_GT(steps_alone("mlp(batch=1)").high, 4);
}

TEST(Pilot, RunsAutoOnThePlannedLink) {
  const StopFlag no_stop;
  const Pilot pilot({"mlp(iid_fraction=0)", 4, 80, Recipe{}.inner, 0}, no_stop);
  const auto steps_on = [&](const std::string& link) {
    return pilot.estimate_steps(load_recipe("auto"), 4, sim_with(link)).value().low;
  };
  EXPECT_LT(steps_on("gbit_per_s=100, latency_us=1"), 1);
  EXPECT_GT(steps_on("gbit_per_s=0.0003"), 1.3);
}

// With non-IID data, less frequent averaging needs more steps.
TEST(Pilot, DetectsExtraStepsOnNonIidData) {
  const StopFlag no_stop;
  const Pilot pilot({"mlp(iid_fraction=0)", 8, 100, Recipe{}.inner, 0}, no_stop);
  const auto step_ratio = [&](const std::string& recipe) {
    return pilot.estimate_steps(parse_recipe(recipe), 4, {}).value();
  };
  const StepRatio often = step_ratio("schedule = \"every(2)\""),
                  seldom = step_ratio("schedule = \"every(32)\"");
  EXPECT_GT(often.low, 0.8);
  EXPECT_LT(often.high, 2.5);
  EXPECT_GT(seldom.low, 1.5);
}

}  // namespace
}  // namespace tacit::test::planner_test
