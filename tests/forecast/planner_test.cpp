// Tests when the planner recommends reducing communication.
#include "forecast/planner.h"

#include <gtest/gtest.h>

#include <cmath>

#include "method/recipe.h"

namespace tacit::test::planner_test {
namespace {

SimSettings world_of(const std::string& arguments) {
  Args args(parse_spelled("sim(" + arguments + ")"));
  return sim_settings(args);
}

// Returns a scenario with a million parameters, in which all methods except parallel SGD need `step_ratio`
// times as many steps.
Situation situation(const std::string& world, double more) {
  Situation given;
  given.layout.add("model", 1000, 1000);
  given.cluster = {world_of(world)};
  given.judge = [more](const std::string&, const Recipe&, double) { return MoreSteps{1, more}; };
  return given;
}

std::vector<Estimate> look_at(const Planner& planner, const std::vector<std::string>& names) {
  std::vector<Estimate> estimates;
  for (const std::string& name : names)
    estimates.push_back(planner.look(name, make_method(load_recipe(name))));
  return estimates;
}

const std::vector<std::string> some = {"parallel", "local", "gossip", "gossip-pga"};

TEST(Planner, PrefersParallelSgdWhenComputeDominates) {
  const Planner planner(situation("nodes=8, gbit_per_s=100, step_ms=50", 1.05));
  const Advice advice = advise(planner, look_at(planner, some));
  EXPECT_EQ(advice.recipe, "parallel");
  EXPECT_NE(advice.reason.find("no method is faster here, but some are below"), std::string::npos)
      << advice.reason;
}

TEST(Planner, PrefersParallelSgdWhenExtraStepsOutweighSavings) {
  const Planner planner(situation("nodes=8, gbit_per_s=1, step_ms=20", 3));
  EXPECT_EQ(advise(planner, look_at(planner, some)).recipe, "parallel");
}

TEST(Planner, PrefersParallelSgdWhenLatencyDominates) {
  const Planner planner(situation("nodes=2, gbit_per_s=400, latency_us=1, step_ms=1", 1.05));
  EXPECT_EQ(advise(planner, look_at(planner, {"gossip", "gossip-pga"})).recipe, "parallel");
}

TEST(Planner, PrefersLocalSgdOnSlowLinks) {
  const Planner planner(situation("nodes=8, gbit_per_s=0.1, step_ms=5", 1.05));
  const Advice advice = advise(planner, look_at(planner, some));
  EXPECT_EQ(advice.recipe, "local");
  EXPECT_GT(advice.faster, 2.5);
}

// Tuned parallel SGD overlaps all but one bucket of its 2 MB; `local` sends 4 MB once per period.
TEST(Planner, FindsBreakEvenBandwidth) {
  const Planner planner(situation("nodes=8, gbit_per_s=1, latency_us=0, step_ms=10", 1));
  const Estimate local = look_at(planner, {"local"}).front();
  ASSERT_GT(local.pays->to, 0);
  ASSERT_TRUE(std::isfinite(local.pays->to));
  const Cluster there = at_speed(planner.situation().cluster, local.pays->to);
  const double own_s = planner.step_s(make_method(load_recipe("local")), there);
  EXPECT_NEAR(planner.parallel_s(there) / own_s, worth_it, 0.03);
}

TEST(Planner, EstimatesStepCountOnlyForFasterMethods) {
  Situation given = situation("nodes=8, gbit_per_s=1, step_ms=10", 1);
  std::vector<std::string> tried;
  given.judge = [&](const std::string& name, const Recipe&, double longest) {
    tried.push_back(name);
    EXPECT_GT(longest, 1);
    return MoreSteps{};
  };
  (void)look_at(Planner(given), {"parallel", "local", "gossip-ring"});
  EXPECT_EQ(tried, std::vector<std::string>{"local"});
}

TEST(Planner, NotesAssumptionWithoutPilot) {
  Situation given = situation("nodes=8, gbit_per_s=0.1, step_ms=5", 1);
  given.judge = {};
  const Planner planner(given);
  EXPECT_NE(advise(planner, look_at(planner, some)).reason.find("only a pilot"), std::string::npos);
}

TEST(Planner, FitsPeriodAndTopologyToTheNetwork) {
  const Planner slow(situation("nodes=8, gbit_per_s=0.1, step_ms=5", 1.1));
  const auto fitting = fit_recipe(slow, Recipe{}.inner);
  ASSERT_TRUE(fitting);
  EXPECT_EQ(fitting->flags, "--schedule 'every(64)' --lag 3 --global-codec bf16");
  EXPECT_FALSE(fit_recipe(Planner(situation("nodes=8, gbit_per_s=100, step_ms=50", 1.1)), Recipe{}.inner));
}

TEST(Planner, HasNoBreakEvenForRecipeThatMissesTargetLoss) {
  const Planner planner(situation("nodes=8, gbit_per_s=0.1, step_ms=5", INFINITY));
  EXPECT_FALSE(look_at(planner, {"local"}).front().pays);
  EXPECT_EQ(advise(planner, look_at(planner, some)).recipe, "parallel");
}

// With non-IID data, less frequent averaging needs more steps.
TEST(Pilot, DetectsExtraStepsOnNonIidData) {
  const StopFlag never;
  const Pilot pilot({"mlp(iid_fraction=0)", 8, 100, Recipe{}.inner, 0}, never);
  const auto more = [&](const std::string& recipe) {
    return pilot.of("it", parse_recipe(recipe), 4).value();
  };
  const MoreSteps often = more("schedule = \"every(2)\""), seldom = more("schedule = \"every(32)\"");
  EXPECT_GT(often.least, 0.8);
  EXPECT_LT(often.most, 2.5);
  EXPECT_GT(seldom.least, 1.5);
}

}  // namespace
}  // namespace tacit::test::planner_test
