// Tests when the `auto` recipe and its `trial` schedule switch between synchronous and local steps.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <functional>
#include <utility>

#include "forecast/timing.h"
#include "harness.h"
#include "method/wait_share.h"
#include "scratch_folder.h"

namespace tacit::test::auto_test {
namespace {

using testing::ElementsAre;
using testing::Pair;

constexpr const char* task = "quadratic(dim=1000, noise=0.1)";
constexpr const char* fast = "latency_us=1, gbit_per_s=1000";
constexpr const char* slow = "latency_us=1000";

std::string with_adamw(const std::string& name) {
  Recipe recipe = load_recipe(name);
  recipe.inner = parse_spelled("adamw(rate=0.003)");
  return print(recipe);
}

std::string world(const std::string& link) {
  return "sim(nodes=4, step_ms=1, " + link + ")";
}

Case run_of(const std::string& link, long steps) {
  return {with_adamw("auto"), task, world(link), steps, 1};
}

// Returns the steps after which training changes between synchronous and local.
std::vector<long> switches(const Result& result) {
  std::vector<long> steps;
  bool local = false;
  for (const Sample& sample : result.samples) {
    if (std::exchange(local, sample.period > 1) != (sample.period > 1)) steps.push_back(sample.step);
  }
  return steps;
}

TEST(Auto, EqualsSynchronousTrainingOnAFastNetwork) {
  const Result result = play(run_of(fast, 300));
  for (const Sample& sample : result.samples) ASSERT_EQ(sample.consensus, 0) << "step " << sample.step;
  EXPECT_EQ(bits(result), bits(play({with_adamw("bf16"), task, world(fast), 300})));
}

TEST(Auto, DoesNotMistakeStragglersForASlowNetwork) {
  for (const std::string stragglers : {", stragglers=0.002, slowdown=100", ", stragglers=0.3, slowdown=5"}) {
    EXPECT_THAT(switches(play(run_of(fast + stragglers, 1000))), ElementsAre()) << stragglers;
  }
}

TEST(Auto, SwitchesAfterTenStepsOnASlowNetwork) {
  const Result result = play(run_of(slow, 200));
  EXPECT_THAT(switches(result), ElementsAre(10));
  EXPECT_GT(result.samples.back().averages, 60) << "two steps hide an average";
}

TEST(Auto, DoesNotOscillateOnAConstantLink) {
  for (const int latency_us : {20, 30, 50, 55, 60, 100}) {  // around both thresholds
    const Result result = play(run_of(fmt::format("latency_us={}, gbit_per_s=1000", latency_us), 600));
    EXPECT_EQ(switches(result).size(), latency_us < 56 ? 0 : 1) << latency_us;
  }
}

// A stale anchor would round the whole displacement of the first phase to bf16.
TEST(Auto, KeepsFullPrecisionWhenItSwitches) {
  const std::string recipe = R"toml(
    schedule = "trial(steps=100, share=0, then=every(2))"
    global_codec = "bf16"
    inner = "sgd(rate=0.1, schedule=step(milestones=[100], factor=1e-9))"
  )toml";
  EXPECT_LT(relative_gap(play({recipe, task, world(fast), 105}), play({recipe, task, world(fast), 100})),
            1e-6);
}

TEST(Auto, ReturnsToIdenticalReplicasWhenTheNetworkBecomesFast) {
  const ScratchFolder folder;
  Case before = run_of(slow, 60), after = run_of(fast, 500);
  before.folder = after.resume = folder.path().string();
  before.save = 50;
  ASSERT_GT(play(before).samples.back().consensus, 0);
  const Result result = play(after);
  const std::vector<long> steps = switches(result);
  ASSERT_EQ(steps.size(), 2);  // the first log record, and the switch back
  EXPECT_LT(steps[1], 300);
  for (const Sample& sample : result.samples) {
    ASSERT_TRUE(sample.step <= steps[1] || sample.consensus == 0) << "step " << sample.step;
  }
}

TEST(Auto, ResumesBitwiseAroundTheSwitchAndAProbe) {
  const Case whole = run_of(slow, 130);
  const std::vector<unsigned> expected = bits(play(whole));
  for (const long step : {9, 10, 11, 12, 110, 111, 112, 113, 114}) {
    const ScratchFolder folder;
    Case first = whole, second = whole;
    first.folder = second.resume = folder.path().string();
    first.save = step;
    first.steps = step + 5;
    play(first);
    EXPECT_EQ(bits(play(second)), expected) << "step " << step;
  }
}

TEST(Auto, TakesThePredictedTime) {
  constexpr long steps = 400;
  for (const std::string link :
       {fast, slow, "latency_us=1, stragglers=0.1", "gbit_per_s=0.2, stragglers=0.1"}) {
    const Case given{with_adamw("auto"), task, world(link), steps, steps};
    Args args(parse_spelled(given.world));
    const Timing predicted = simulate_timing(make_method(parse_recipe(given.recipe)),
                                             make_task(task)->layout(), {sim_settings(args)}, steps);
    EXPECT_NEAR(play(given).samples.back().time_s, predicted.time_s, 1e-9 * predicted.time_s) << link;
  }
}

TEST(WaitFraction, ApproximatesTheSlowestRank) {
  EXPECT_NEAR(wait_share(4 * wait_share_term(1, 3), 4), 0.25, 1e-12);
  EXPECT_NEAR(wait_share(wait_share_term(1, 99) + 1023 * wait_share_term(99, 1), 1024), 0.0124, 1e-4);
  EXPECT_NEAR(wait_share(1e6 * wait_share_term(0, 1), 1e6), 1e-6, 1e-12);
  EXPECT_EQ(wait_share(wait_share_term(1, 0), 1), 0) << "not measured";
}

// Runs `trial` on the given wait fractions, each reported one step late. Returns the first step of every run
// of equal decisions; a delayed average counts as `nothing`.
std::vector<std::pair<long, Due>> phases(long steps, const std::function<double(long)>& share,
                                         long diverges_at = -1) {
  const auto schedule = schedules().make("trial(steps=10, share=0.1, then=every(2))");
  const auto state = schedule->start({.steps = steps});
  std::vector<std::pair<long, Due>> found;
  bool timed = false;
  for (long step = 0; step < steps; ++step) {
    if (step == diverges_at) state->optimizers_diverged();
    Due due = state->at(step);
    if (std::exchange(timed, due == Due::gradients || due == Due::blocking))
      state->observe(step, share(step - 1));
    if (due == Due::everything) due = Due::nothing;
    if (found.empty() || found.back().second != due) found.emplace_back(step, due);
  }
  return found;
}

TEST(Trial, IgnoresAShortStallOfTheNetwork) {
  const auto stalls = [](long step) { return step < 4 || (step > 70 && step < 95) ? 0.99 : 0.01; };
  EXPECT_THAT(phases(300, stalls), ElementsAre(Pair(0, Due::gradients)));
}

TEST(Trial, FollowsTheNetworkInBothDirections) {
  const auto changes = [](long step) { return (step >= 70 && step < 150) || step >= 280 ? 0.5 : 0.01; };
  EXPECT_THAT(phases(400, changes),
              ElementsAre(Pair(0, Due::gradients), Pair(110, Due::exact), Pair(111, Due::nothing),
                          Pair(210, Due::blocking), Pair(211, Due::nothing), Pair(212, Due::blocking),
                          Pair(213, Due::nothing), Pair(214, Due::blocking), Pair(215, Due::nothing),
                          Pair(216, Due::blocking), Pair(217, Due::nothing), Pair(218, Due::blocking),
                          Pair(219, Due::nothing), Pair(220, Due::blocking), Pair(320, Due::nothing)));
}

TEST(Trial, AveragesModelsOnceOptimizersHaveDiverged) {
  EXPECT_THAT(phases(
                  300, [](long) { return 0.01; }, 30),
              ElementsAre(Pair(0, Due::gradients), Pair(30, Due::exact), Pair(31, Due::blocking)));
}

}  // namespace
}  // namespace tacit::test::auto_test
