// Tests when the `auto` recipe and its `trial` schedule switch between synchronous and local steps.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <functional>
#include <utility>

#include "harness.h"
#include "method/wait_fraction.h"
#include "planner/timing.h"
#include "temp_directory.h"

namespace tacit::test::auto_test {
namespace {

using testing::ElementsAre;
using testing::Pair;

constexpr const char* task = "quadratic(dim=1000, noise=0.1)";
constexpr const char* fast = "latency_us=1, gbit_per_s=1000";
constexpr const char* slow = "latency_us=1000";

std::string with_adamw(const std::string& name) {
  Recipe recipe = load_recipe(name);
  recipe.inner = parse_spec("adamw(lr=0.003)");
  return print(recipe);
}

std::string backend(const std::string& link) {
  return "sim(nodes=4, step_ms=1, " + link + ")";
}

RunCase run_of(const std::string& link, long steps) {
  return {with_adamw("auto"), task, backend(link), steps, 1};
}

// Returns the steps after which training changes between synchronous and local.
std::vector<long> switches(const RunResult& result) {
  std::vector<long> steps;
  bool local = false;
  for (const LogRecord& sample : result.records) {
    if (std::exchange(local, sample.period > 1) != (sample.period > 1)) steps.push_back(sample.step);
  }
  return steps;
}

TEST(Auto, EqualsSynchronousTrainingOnAFastNetwork) {
  const RunResult result = run_case(run_of(fast, 300));
  for (const LogRecord& sample : result.records) ASSERT_EQ(sample.consensus, 0) << "step " << sample.step;
  EXPECT_EQ(parameter_bits(result), parameter_bits(run_case({with_adamw("bf16"), task, backend(fast), 300})));
}

TEST(Auto, DoesNotMistakeStragglersForASlowNetwork) {
  for (const std::string stragglers : {", stragglers=0.002, slowdown=100", ", stragglers=0.3, slowdown=5"}) {
    EXPECT_THAT(switches(run_case(run_of(fast + stragglers, 1000))), ElementsAre()) << stragglers;
  }
}

TEST(Auto, SwitchesAfterTenStepsOnASlowNetwork) {
  const RunResult result = run_case(run_of(slow, 200));
  EXPECT_THAT(switches(result), ElementsAre(10));
  EXPECT_GT(result.records.back().averages, 60) << "two steps hide an average";
}

TEST(Auto, DoesNotOscillateOnAConstantLink) {
  for (const int latency_us : {20, 30, 50, 55, 60, 100}) {  // around both thresholds
    const RunResult result = run_case(run_of(fmt::format("latency_us={}, gbit_per_s=1000", latency_us), 600));
    EXPECT_EQ(switches(result).size(), latency_us < 56 ? 0 : 1) << latency_us;
  }
}

// A stale anchor would round the whole displacement of the first phase to bf16.
TEST(Auto, KeepsFullPrecisionWhenItSwitches) {
  const std::string recipe = R"toml(
    schedule = "trial(steps=100, wait_fraction=0, then=every(2))"
    global_codec = "bf16"
    inner = "sgd(lr=0.1, schedule=step(milestones=[100], factor=1e-9))"
  )toml";
  EXPECT_LT(relative_gap(run_case({recipe, task, backend(fast), 105}),
                         run_case({recipe, task, backend(fast), 100})),
            1e-6);
}

TEST(Auto, ReturnsToIdenticalReplicasWhenTheNetworkBecomesFast) {
  const TempDirectory folder;
  RunCase before = run_of(slow, 60), after = run_of(fast, 500);
  before.output_dir = after.resume = folder.path().string();
  before.save_every = 50;
  ASSERT_GT(run_case(before).records.back().consensus, 0);
  const RunResult result = run_case(after);
  const std::vector<long> steps = switches(result);
  ASSERT_EQ(steps.size(), 2);  // the first log record, and the switch back
  EXPECT_LT(steps[1], 300);
  for (const LogRecord& sample : result.records) {
    ASSERT_TRUE(sample.step <= steps[1] || sample.consensus == 0) << "step " << sample.step;
  }
}

TEST(Auto, ResumesBitwiseAroundTheSwitchAndAProbe) {
  const RunCase uninterrupted = run_of(slow, 130);
  const std::vector<unsigned> expected = parameter_bits(run_case(uninterrupted));
  for (const long step : {9, 10, 11, 12, 110, 111, 112, 113, 114}) {
    const TempDirectory folder;
    RunCase first = uninterrupted, second = uninterrupted;
    first.output_dir = second.resume = folder.path().string();
    first.save_every = step;
    first.steps = step + 5;
    run_case(first);
    EXPECT_EQ(parameter_bits(run_case(second)), expected) << "step " << step;
  }
}

TEST(Auto, TakesThePredictedTime) {
  constexpr long steps = 400;
  for (const std::string link :
       {fast, slow, "latency_us=1, stragglers=0.1", "gbit_per_s=0.2, stragglers=0.1"}) {
    const RunCase test_case{with_adamw("auto"), task, backend(link), steps, steps};
    Args args(parse_spec(test_case.backend));
    const Timing predicted = simulate_timing(make_method(parse_recipe(test_case.recipe)),
                                             make_task(task)->layout(), {parse_sim_settings(args)}, steps);
    EXPECT_NEAR(run_case(test_case).records.back().time_s, predicted.time_s, 1e-9 * predicted.time_s) << link;
  }
}

TEST(WaitFraction, ApproximatesTheSlowestRank) {
  EXPECT_NEAR(wait_fraction(4 * wait_fraction_term(1, 3), 4), 0.25, 1e-12);
  EXPECT_NEAR(wait_fraction(wait_fraction_term(1, 99) + 1023 * wait_fraction_term(99, 1), 1024), 0.0124,
              1e-4);
  EXPECT_NEAR(wait_fraction(1e6 * wait_fraction_term(0, 1), 1e6), 1e-6, 1e-12);
  EXPECT_EQ(wait_fraction(wait_fraction_term(1, 0), 1), 0) << "not measured";
}

// Runs `trial` on the given wait fractions, each reported one step late. Returns the first step of every run
// of equal decisions; a delayed average counts as `none`.
std::vector<std::pair<long, SyncAction>> phases(long steps,
                                                const std::function<double(long)>& wait_fraction_at,
                                                long diverges_at = -1) {
  const auto schedule = schedules().make("trial(steps=10, wait_fraction=0.1, then=every(2))");
  const auto state = schedule->start({.steps = steps});
  std::vector<std::pair<long, SyncAction>> found;
  bool timed = false;
  for (long step = 0; step < steps; ++step) {
    if (step == diverges_at) state->optimizers_diverged();
    SyncAction due = state->at(step);
    if (std::exchange(timed, due == SyncAction::gradients || due == SyncAction::blocking))
      state->on_wait_fraction(step, wait_fraction_at(step - 1));
    if (due == SyncAction::parameters) due = SyncAction::none;
    if (found.empty() || found.back().second != due) found.emplace_back(step, due);
  }
  return found;
}

TEST(Trial, IgnoresAShortStallOfTheNetwork) {
  const auto stalls = [](long step) { return step < 4 || (step > 70 && step < 95) ? 0.99 : 0.01; };
  EXPECT_THAT(phases(300, stalls), ElementsAre(Pair(0, SyncAction::gradients)));
}

TEST(Trial, FollowsTheNetworkInBothDirections) {
  const auto changes = [](long step) { return (step >= 70 && step < 150) || step >= 280 ? 0.5 : 0.01; };
  EXPECT_THAT(phases(400, changes), ElementsAre(Pair(0, SyncAction::gradients), Pair(110, SyncAction::exact),
                                                Pair(111, SyncAction::none), Pair(210, SyncAction::blocking),
                                                Pair(211, SyncAction::none), Pair(212, SyncAction::blocking),
                                                Pair(213, SyncAction::none), Pair(214, SyncAction::blocking),
                                                Pair(215, SyncAction::none), Pair(216, SyncAction::blocking),
                                                Pair(217, SyncAction::none), Pair(218, SyncAction::blocking),
                                                Pair(219, SyncAction::none), Pair(220, SyncAction::blocking),
                                                Pair(320, SyncAction::none)));
}

TEST(Trial, AveragesModelsOnceOptimizersHaveDiverged) {
  EXPECT_THAT(phases(
                  300, [](long) { return 0.01; }, 30),
              ElementsAre(Pair(0, SyncAction::gradients), Pair(30, SyncAction::exact),
                          Pair(31, SyncAction::blocking)));
}

}  // namespace
}  // namespace tacit::test::auto_test
