// Tests how the `auto` recipe measures the link, chooses its rounds and keeps a shared model.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <fstream>
#include <nlohmann/json.hpp>
#include <numeric>

#include "algorithms/schedule/round_planner.h"
#include "base/memory_archive.h"
#include "files/json.h"
#include "files/state_file.h"
#include "harness.h"
#include "method/extremes.h"
#include "method/update_samples.h"
#include "method/update_scale.h"
#include "optimizers/optimizers.h"
#include "planner/timing.h"
#include "process.h"
#include "runner/checkpoint.h"
#include "shaped_link.h"
#include "temp_directory.h"

namespace tacit::test::auto_test {
namespace {

using testing::HasSubstr;
using testing::ThrowsMessage;

constexpr const char* task = "quadratic(dim=10000, heterogeneity=0.1)";
constexpr double step_s = 0.02;
constexpr const char* fast = "latency_us=1, gbit_per_s=1000";

// Returns the link on which a float32 all-reduce among four nodes takes `ratio` steps.
std::string link_of(double ratio) {
  return fmt::format("gbit_per_s={}", 10000 * 48 / (ratio * step_s) / 1e9);
}

std::string with_adamw(const std::string& name, const std::string& schedule = "") {
  Recipe recipe = load_recipe(name);
  recipe.inner = parse_spec("adamw(lr=0.003)");
  if (!schedule.empty()) recipe.schedule = parse_spec(schedule);
  return print(recipe);
}

RunCase run_of(const std::string& link, long steps, const std::string& schedule = "") {
  return {with_adamw("auto", schedule), task, "sim(nodes=4, step_ms=20, " + link + ")", steps, steps};
}

// Returns a run with so many nodes that an all-gather would need a long period.
RunCase scattering_run(long steps) {
  return {with_adamw("auto"), "quadratic(dim=100000, heterogeneity=0.1)",
          "sim(nodes=24, step_ms=20, " + link_of(15) + ")", steps, steps};
}

struct LoggedRun {
  RunResult result;
  std::vector<PeriodChange> plans;

  [[nodiscard]] const LogRecord& last() const { return result.records.back(); }
};

LoggedRun run_logged(const RunCase& test_case) {
  LoggedRun run;
  run.result = run_case(test_case, [&](int rank, Synchronizer& synchronizer) {
    const PeriodStep& change = synchronizer.node().period_change();
    if (rank != 0 || change.step < 0 || (!run.plans.empty() && run.plans.back().step == change.step)) return;
    const auto [bits, overlaps, scatters] = change.message;
    run.plans.push_back({change.step, change.from, change.to, "", 0, bits, overlaps, scatters});
  });
  return run;
}

// Returns the plan that follows the small messages of the first rounds.
PeriodChange steady_plan(const std::string& link) {
  return run_logged(run_of(link, 30)).plans.back();
}

// Returns the plans of a run that trains for 40 steps on one link and then continues on another.
std::vector<PeriodChange> plans_after_change(const std::string& before, const std::string& after) {
  const TempDirectory directory;
  RunCase first = run_of(before, 45), second = run_of(after, 200);
  first.output_dir = second.resume = directory.path().string();
  first.save_every = 40;
  run_case(first);
  return run_logged(second).plans;
}

TEST(Auto, EqualsSynchronousTrainingOnAFastLink) {
  RunCase synchronous = run_of(fast, 100);
  synchronous.recipe = with_adamw("bf16");
  const RunResult result = run_case(run_of(fast, 100));
  EXPECT_EQ(result.records.back().consensus, 0);
  EXPECT_EQ(parameter_bits(result), parameter_bits(run_case(synchronous)));
}

TEST(Auto, TrainsAloneLikeThePlainOptimizer) {
  const auto alone = [](const char* name) { return run_case({with_adamw(name), task, "sim(nodes=1)", 20}); };
  EXPECT_EQ(parameter_bits(alone("auto")), parameter_bits(alone("bf16")));
}

TEST(Auto, FillsASlowLinkWithoutWaitingForIt) {
  for (const double ratio : {30, 100}) {
    const LoggedRun run = run_logged(run_of(link_of(ratio), 300));
    EXPECT_LT(run.last().time_s, 1.03 * 300 * step_s) << "including the probe, at " << ratio;
    const double capacity = 10000 * 6 / (ratio * step_s) * run.last().time_s;
    EXPECT_GT(run.last().bytes, 0.65 * capacity) << ratio;
  }
}

TEST(Auto, SendsAtMostHalfABitPerStep) {
  for (const double ratio : {1, 3, 10}) {
    const PeriodChange plan = steady_plan(link_of(ratio));
    EXPECT_EQ(plan.bits / plan.to, 0.5) << ratio;
  }
}

TEST(Auto, LeavesAReservedShareOfTheLinkWhileItIsNeeded) {
  const LinkStats link{.elements = 1e8, .s_per_byte = 8e-8, .step_s = 0.3, .overlaps = true};
  const auto schedule = schedules().make("auto");
  const auto state = schedule->start({.nodes = 2});
  state->on_probe(link);
  const auto utilization_after_a_round = [&](double reserved) {
    const double bytes = state->message_plan().bits / 8 * link.elements;
    AverageStats stats{0, 0, 0, 0};
    stats.times = {bytes,   bytes * link.s_per_byte, bytes * link.s_per_byte, link.step_s, 1e-3, true, 0,
                   reserved};
    state->on_average(stats);
    const double period_s = static_cast<double>(state->period()) * link.step_s;
    return state->message_plan().bits / 8 * link.elements * link.s_per_byte / period_s;
  };
  EXPECT_NEAR(utilization_after_a_round(0), 0.8, 0.05);
  EXPECT_NEAR(utilization_after_a_round(0.5), 0.4, 0.025);
  EXPECT_NEAR(utilization_after_a_round(0), 0.8, 0.05);
}

TEST(Auto, AmortizesTheOverheadOfARoundWithoutSendingLess) {
  const auto plan_for = [](double overhead_s) {
    const LinkStats link{.elements = 1e6, .s_per_byte = 2e-6, .step_s = 0.1, .overlaps = true};
    const auto schedule = schedules().make("auto");
    const auto state = schedule->start({.nodes = 2});
    state->on_probe(link);
    for (long round = 0; round < 40; ++round) {
      const double bytes = state->message_plan().bits / 8 * link.elements,
                   transfer_s = bytes * link.s_per_byte;
      AverageStats stats{round, 0, 0, 0};
      const schedule::RoundPlanner planner({1, INFINITY, 1000, 2}, link);
      const double cpu_codec_s = 1.3e-9 * link.elements * planner.codec_cost(state->message_plan());
      stats.times = {bytes, transfer_s, transfer_s, link.step_s, cpu_codec_s + overhead_s, true, 0.04};
      state->on_average(stats);
    }
    return std::pair(state->period(), state->message_plan().bits);
  };
  const auto [period, bits] = plan_for(0.04);
  EXPECT_EQ(plan_for(0).first, 1);
  EXPECT_EQ(period, 2);
  EXPECT_GE(bits / 2, plan_for(0).second);
}

// A late node receives at once, and may stop waiting before its own message is confirmed.
TEST(Auto, LowersItsLatencyOnlyForARoundThatWasShorter) {
  // On a link without a limit on its rate, an all-reduce takes two latencies.
  const auto latency_after = [](double confirmed_s) {
    constexpr double long_step_s = 0.08;
    const auto schedule = schedules().make("auto");
    const auto state = schedule->start({.nodes = 2});
    state->on_probe(
        {.elements = 1e5, .latency_s = 0.05, .s_per_byte = 1e-12, .step_s = long_step_s, .overlaps = true});
    AverageStats stats{0, 0, 0, 0};
    stats.times = {3000, 0, confirmed_s, long_step_s, 1e-4, true};
    state->on_average(stats);
    return state->forecast().all_reduce_steps * long_step_s / 2;
  };
  EXPECT_NEAR(latency_after(0.06), 0.05, 1e-4);
  EXPECT_NEAR(latency_after(0.01), 0.01, 1e-4);
}

TEST(Auto, DoesNotPredictAFastAllReduceFromMessagesThatFitInABurst) {
  const auto schedule = schedules().make("auto");
  const auto state = schedule->start({.nodes = 2});
  state->on_probe({.elements = 4e4, .s_per_byte = 4e-6, .step_s = 0.05, .overlaps = true});
  AverageStats stats{0, 0, 0, 0};
  stats.times = {2500, 1e-4, 1e-4, 0.05, 1e-4, true};
  for (int round = 0; round < 100; ++round) state->on_average(stats);
  const double all_reduce_steps = 4 * 4e4 * 4e-6 / 0.05;
  EXPECT_NEAR(state->forecast().all_reduce_steps, all_reduce_steps, 0.1);
  EXPECT_EQ(state->reason().value, state->forecast().all_reduce_steps);

  const auto restored = schedule->start({.nodes = 2});
  MemoryArchive archive;
  state->serialize(archive);
  archive.start_loading();
  restored->serialize(archive);
  EXPECT_NEAR(restored->forecast().all_reduce_steps, all_reduce_steps, 0.1);
  restored->on_average(stats);
  EXPECT_NEAR(restored->forecast().all_reduce_steps, all_reduce_steps, 0.1);
}

// Slow first rounds must not decide the size of all later messages.
TEST(Auto, TakesASmallStepOnlyUpToTheLargestUsefulSize) {
  const auto revise_smaller_plan = [](double s_per_byte) {
    const LinkStats link{.elements = 1e6, .s_per_byte = s_per_byte, .step_s = 0.1, .overlaps = true};
    const schedule::RoundPlanner planner({1, INFINITY, 1000, 2}, link);
    auto plan = planner.best();
    plan.message.bits *= 0.9;
    return planner.revise(plan);
  };
  const auto on_fast_link = revise_smaller_plan(1e-6);
  EXPECT_EQ(on_fast_link ? on_fast_link->message.bits : 0, schedule::useful_bits(1));
  EXPECT_FALSE(revise_smaller_plan(2e-6));
}

TEST(Auto, KeepsItsPlanOnAConstantLink) {
  for (const double ratio : {0.1, 0.2, 0.25, 0.4, 1.0, 3.0, 12.0, 100.0, 140.0, 1000.0}) {
    for (const int latency_us : {50, 25000}) {
      const std::string link = fmt::format("{}, latency_us={}", link_of(ratio), latency_us);
      const PeriodChange last = run_logged(run_of(link, 100)).plans.back();
      EXPECT_LE(last.step, 2 * last.from + 1) << "only the first rounds differ; " << link;
    }
  }
}

TEST(Auto, DoesNotMistakeStragglersForASlowLink) {
  for (const std::string stragglers : {", stragglers=0.002, slowdown=100", ", stragglers=0.3, slowdown=5"}) {
    for (const PeriodChange& plan : run_logged(run_of(fast + stragglers, 300)).plans) EXPECT_EQ(plan.bits, 0);
    const double bits = steady_plan(link_of(30)).bits;
    for (const PeriodChange& plan : run_logged(run_of(link_of(30) + stragglers, 300)).plans) {
      EXPECT_EQ(plan.to, 1) << stragglers;
      EXPECT_GE(plan.bits, plan.step == 0 ? 0 : 0.7 * bits) << stragglers << ", step " << plan.step;
    }
  }
}

TEST(Auto, SettlesWithinTwentyRoundsAfterATenfoldChangeOfBandwidth) {
  for (const auto& [before, after] : {std::pair{30.0, 300.0}, {300, 30}, {3, 30}, {30, 3}, {0.15, 1.5}}) {
    SCOPED_TRACE(fmt::format("{} to {}", before, after));
    const std::vector<PeriodChange> plans = plans_after_change(link_of(before), link_of(after));
    const PeriodChange expected = steady_plan(link_of(after));
    ASSERT_FALSE(plans.empty());
    long rounds = 0, step = 40;
    for (const PeriodChange& plan : plans) rounds += (plan.step - std::exchange(step, plan.step)) / plan.from;
    EXPECT_LE(rounds, 20);
    EXPECT_NEAR(plans.back().to, expected.to, 0.25 * expected.to);
    const double per_step = expected.bits / expected.to;
    EXPECT_NEAR(plans.back().bits / plans.back().to, per_step, 0.2 * per_step);
  }
}

TEST(Auto, AveragesAfterEveryStepOnceTheLinkBecomesFast) {
  const std::vector<PeriodChange> plans = plans_after_change(link_of(30), fast);
  const auto blocking = std::ranges::find(plans, false, &PeriodChange::overlaps);
  ASSERT_NE(blocking, plans.end());
  EXPECT_LE(blocking->step, 40 + 25);
  EXPECT_EQ(plans.back().to, 1);
  EXPECT_FALSE(plans.back().overlaps);
}

constexpr double slow_rate = 43000;  // bytes per second; a step carries less than ShapedLink's default burst

TEST(Auto, RarelyWaitsBehindATrafficShaper) {
  for (const double burst_steps : {0.5, 2.0, 10.0}) {
    constexpr double rate = 10 * slow_rate;
    ShapedLink link({.burst_bytes = burst_steps * ShapedLink::step_s * rate}, rate);
    for (int round = 0; round < 2000; ++round) link.round(rate);
    EXPECT_LT(link.now_s(), 1.03 * static_cast<double>(link.steps) * ShapedLink::step_s) << burst_steps;
    EXPECT_GT(link.sent_bytes, 0.75 * rate * link.now_s()) << burst_steps;
  }
}

// Runs rounds, and checks that all but the first 20 use about as much as the link can carry.
void expect_settled(ShapedLink& link, double rate, unsigned rounds) {
  for (unsigned round = 0; round < rounds; ++round) {
    const double utilization = link.round(rate);
    if (round < 20) continue;
    ASSERT_GT(utilization, 0.7) << "round " << round << " at " << rate;
    ASSERT_LT(utilization, 1.2) << "round " << round << " at " << rate;
  }
}

// Returns the plan changes of two nodes with 0.5 s steps. A round blocks for `inline_s`.
std::vector<PeriodStep> plans_for_codec(double inline_s) {
  constexpr double elements = 1e8, s_per_byte = 8e-8, long_step_s = 0.5;
  const MethodConfig method = make_method(load_recipe("auto"));
  RoundSchedule schedule(method, {.nodes = 2});
  schedule.on_probe(
      0, {.elements = elements, .s_per_byte = s_per_byte, .step_s = long_step_s, .overlaps = true});
  std::vector<PeriodStep> plans;
  for (long step = 0; step < 1000; ++step) {
    if (const StepRounds rounds = schedule.at(step); rounds.starts == RoundType::average) {
      const double bytes = rounds.message.bits / 8 * elements, transfer_s = bytes * s_per_byte;
      const double codec_s = inline_s * (1 + 3 * rounds.message.bits);
      schedule.on_average({.step = step,
                           .loss = 0,
                           .consensus_distance = 0,
                           .lr = 0,
                           .times = {bytes, transfer_s, transfer_s, long_step_s, codec_s, true}});
    }
    schedule.close(step);
    if (schedule.change().step == step + 1) plans.push_back(schedule.change());
  }
  return plans;
}

TEST(Auto, SettlesOnAPeriodThatPaysForASlowCodec) {
  for (const double codec_s : {0.1, 0.13, 0.14, 0.16, 0.2, 0.4}) {
    const PeriodStep plan = plans_for_codec(codec_s).back();
    EXPECT_LT(plan.step, 100) << codec_s;
    const auto slowdown = [&](double period, double bits) {
      return (1 + codec_s * (1 + 3 * bits) / (0.5 * period)) *
             schedule::StepModel(2, period, period, /*sensitivity=*/2).ratio(bits);
    };
    for (const double period : {1, 2, 3, 5, 8, 16}) {
      for (const double bits : {0.07, 0.1, 0.2, 0.4})
        EXPECT_LT(slowdown(plan.to, plan.message.bits), 1.03 * slowdown(period, bits)) << codec_s;
    }
  }
}

TEST(Auto, SettlesAfterATenfoldDipDespiteBurstsAndSkew) {
  for (const double burst_bytes : {0, 3000}) {
    for (const auto& [straggler, jitter] : {std::pair{0.0, 0.0}, {0.02, 0.0}, {0.01, 0.02}}) {
      for (unsigned seed = 0; seed < 30; ++seed) {
        SCOPED_TRACE(
            fmt::format("burst {}, straggler {}, jitter {}, seed {}", burst_bytes, straggler, jitter, seed));
        ShapedLink link({1.1e5, burst_bytes, straggler, jitter, seed}, 10 * slow_rate);
        expect_settled(link, 10 * slow_rate, 30 + seed);
        expect_settled(link, slow_rate, 21 + 7 * seed);
        expect_settled(link, 10 * slow_rate, 60);
      }
    }
  }
}

TEST(Auto, FollowsAModerateSpeedup) {
  for (const double speedup : {1.5, 3.0}) {
    ShapedLink link({.elements = 1e6}, 10 * slow_rate);
    expect_settled(link, 10 * slow_rate, 50);
    for (int round = 0; round < 35; ++round) link.round(speedup * 10 * slow_rate);
    expect_settled(link, speedup * 10 * slow_rate, 50);
  }
}

TEST(Auto, KeepsItsPlanWhileANodeIsAlone) {
  const MethodConfig method = make_method(load_recipe("auto"));
  RoundSchedule schedule(method, {.nodes = 1});
  schedule.on_average(
      {.step = 0, .loss = 0, .consensus_distance = 0, .lr = 0, .times = {1e3, 1e-3, 1e-3, step_s}});
  EXPECT_EQ(schedule.at(1).due, SyncAction::gradients);
}

TEST(Auto, SendsLargeMessagesOnceANodeIsAlone) {
  const MethodConfig method = make_method(load_recipe("auto"));
  RoundSchedule together(method, {.nodes = 2}), alone(method, {.nodes = 1});
  together.on_probe(0, {.elements = 1e8, .s_per_byte = 1e-6, .step_s = 1, .overlaps = true});
  MemoryArchive archive;
  together.serialize(archive);
  archive.start_loading();
  alone.serialize(archive);
  EXPECT_LT(together.at(0).message.bits, schedule::useful_bits(together.period()) / 2);
  EXPECT_EQ(alone.at(0).message.bits, schedule::useful_bits(alone.period()));
}

TEST(Auto, StartsWithSmallMessagesBecauseTheFirstStepMayBeSlow) {
  const std::vector<PeriodChange> plans = run_logged(run_of(link_of(3), 10)).plans;
  EXPECT_LT(plans.front().bits, 0.1);
  EXPECT_EQ(plans.back().bits, 0.5);
}

TEST(Auto, SendsTinyModelsDenselyFromTheStart) {
  const RunCase tiny{with_adamw("auto"), "quadratic(dim=20)", "sim(nodes=2, step_ms=0.001)", 300, 300};
  const std::vector<PeriodChange> plans = run_logged(tiny).plans;
  ASSERT_FALSE(plans.empty());
  for (const PeriodChange& plan : plans) EXPECT_EQ(plan.bits, 1.75);
}

TEST(Auto, ScattersWithoutWaitingIfThereAreManyNodes) {
  LoggedRun run = run_logged(scattering_run(100));
  std::erase_if(run.plans,
                [](const PeriodChange& plan) { return plan.step == 100; });  // the last round blocks
  EXPECT_LT(run.plans.back().step, 10);
  EXPECT_TRUE(run.plans.back().scatters && run.plans.back().overlaps);
  EXPECT_LT(run.last().time_s, 1.1 * 100 * step_s);
  for (const auto& parameters : run.result.parameters) EXPECT_EQ(parameters, run.result.parameters[0]);
}

TEST(Auto, BeginsBlockingRoundsOnASlowLinkWithLargerMessages) {
  Recipe recipe = load_recipe("auto");
  recipe.schedule = parse_spec("auto(blocking=true)");
  const MethodConfig method = make_method(recipe);
  RoundSchedule schedule(method, {.nodes = 4});
  schedule.on_probe(0, {.elements = 124e6, .s_per_byte = 8 / 10e6, .step_s = 0.2, .overlaps = true});
  for (long step = 0; step < 110; ++step) {
    const MessagePlan message = schedule.at(step).message;
    EXPECT_FALSE(message.overlaps);
    EXPECT_NEAR(message.bits, step < 100 ? 0.1 : 0.025, 0.001) << step;
  }
}

TEST(Auto, KeepsPeriodAndDensityAsNodesAreAdded) {
  const MethodConfig method = make_method(load_recipe("auto"));
  for (const int nodes : {16, 64, 256}) {
    RoundSchedule schedule(method, {.nodes = nodes});
    schedule.on_probe(0, {.elements = 124e6, .s_per_byte = 8 / 100e6, .step_s = 0.2, .overlaps = true});
    EXPECT_EQ(schedule.period(), 1) << nodes;
    EXPECT_NEAR(schedule.at(0).message.bits, 0.07, 0.005) << nodes;
  }
}

TEST(Auto, AveragesGradientsIfTheBackwardPassHidesThat) {
  for (const double buckets : {1, 20}) {
    const auto state = schedules().make("auto")->start({.nodes = 2});
    state->on_probe(
        {.elements = 1e7, .s_per_byte = 1e-8, .step_s = 0.4, .overlaps = true, .gradient_buckets = buckets});
    EXPECT_EQ(state->averages_next_gradient(), buckets > 1);
    EXPECT_EQ(state->at(0) == SyncAction::gradients, buckets > 1);
  }
}

TEST(Auto, WarnsOnceIfOneMachineWouldBeFaster) {
  const auto warnings = [](const std::string& link) {
    return run_case(run_of(link, 2000)).summary.info.warnings;
  };
  EXPECT_THAT(warnings(link_of(300)), testing::IsEmpty());
  for (const std::string& link : {link_of(10000), link_of(30) + ", copy_gb_per_s=0.0002"})
    EXPECT_THAT(warnings(link), testing::ElementsAre(HasSubstr("one machine would probably"))) << link;
}

TEST(Auto, RespectsABandwidthCap) {
  const LogRecord last = run_case(run_of(fast, 300, "auto(max_mbit_per_s=0.4)")).records.back();
  const double probe_bytes = 1.3e5;
  EXPECT_LT(last.bytes, 0.4e6 / 8 * last.time_s + probe_bytes);
  EXPECT_GT(last.bytes, 0.7 * 0.4e6 / 8 * last.time_s);
}

void expect_bitwise_replay(const std::string& resume) {
  const TempDirectory directory;
  RunCase original = run_of(link_of(100) + ", stragglers=0.5, slowdown=3", 120);
  original.resume = resume;
  const LoggedRun run = run_logged(original);
  ASSERT_GT(run.plans.size(), 1);
  const std::string file = (directory.path() / "run.jsonl").string();
  std::ofstream lines(file);
  for (const PeriodChange& plan : run.plans) {
    auto record = to_json_value(plan);
    record["type"] = "period";
    lines << record << std::endl;
  }
  RunCase replay = run_of(fast, 120, fmt::format("auto(replay=\"{}\")", file));
  replay.backend = "threads(nodes=4)";
  replay.resume = resume;
  EXPECT_EQ(parameter_bits(run_case(replay)), parameter_bits(run.result));
}

TEST(Auto, ReplaysItsDecisionsBitwiseOnAnotherBackend) {
  expect_bitwise_replay("");
}

TEST(Auto, ReplaysARunThatResumedFromAnotherMethod) {
  const TempDirectory directory;
  RunCase local = run_of(fast, 31);
  local.recipe = with_adamw("local");
  local.output_dir = directory.path().string();
  local.save_every = 30;
  run_case(local);
  expect_bitwise_replay(local.output_dir);
}

TEST(Auto, EndsWithTheSameModelOnAllNodes) {
  for (const long steps : {30, 31, 32}) {
    const RunResult result = run_case(run_of(link_of(300), steps));
    for (const auto& parameters : result.parameters) EXPECT_EQ(parameters, result.parameters[0]) << steps;
  }
}

TEST(Auto, ResumesBitwise) {
  RunCase with_row_weights = run_of(link_of(30), 20);
  with_row_weights.task = "mlp";
  for (const RunCase& uninterrupted : {run_of(link_of(300), 30), with_row_weights, scattering_run(16)}) {
    const std::vector<unsigned> expected = parameter_bits(run_case(uninterrupted));
    for (const long step : {1, 2, 3, 4, 11, 12, 13}) {
      const TempDirectory directory;
      RunCase first = uninterrupted, second = uninterrupted;
      first.output_dir = second.resume = directory.path().string();
      first.save_every = step;
      first.steps = step + 1;
      run_case(first);
      EXPECT_EQ(parameter_bits(run_case(second)), expected) << uninterrupted.backend << ", step " << step;
    }
  }
}

TEST(Auto, SurvivesMembershipChanges) {
  for (int seed = 0; seed < 8; ++seed) {
    const std::string link = seed % 2 == 0 ? link_of(100) : fast;
    const std::string churn = fmt::format(", failure_prob=0.02, rejoin_prob=0.2, min_ranks=1, seed={}", seed);
    const ProcessResult run = Program()({"run", "--method", "auto", "--backend",
                                         run_of(link + churn, 0).backend, "--steps", "100", "--json"});
    ASSERT_EQ(run.code, 0) << run.err;
    const auto summary = nlohmann::json::parse(run.out);
    EXPECT_LT(summary["last"]["comm/consensus_distance"], 1e-9) << seed;
    EXPECT_GT(summary["accuracy"], 0.8) << seed;
  }
}

// If the aborted message stayed in the model, it would become an update many times the usual length.
TEST(Auto, DoesNotBackOffAfterLosingANode) {
  const TempDirectory directory;
  const ProcessResult run = Program()(
      {"run", "--method", "auto(schedule=every(1), density=0.01)", "--task", "quadratic(dim=4000)", "--inner",
       "adamw(lr=0.003)", "--backend", "sim(nodes=4, failure_prob=0.003, rejoin_prob=0, min_ranks=1, seed=1)",
       "--steps", "41", "--save-every", "40", "--out", directory.path().string()});
  ASSERT_EQ(run.code, 0) << run.err;
  const Checkpoint checkpoint = find_checkpoint(directory.path());
  ASSERT_TRUE(std::filesystem::exists(checkpoint.state_path(2)));
  ASSERT_FALSE(std::filesystem::exists(checkpoint.state_path(3)));
  double gain = 0;
  read_state(checkpoint.state_path(0), [&](Archive& archive) { archive.scalar("rescale.gain", gain); });
  EXPECT_EQ(gain, 1);
}

TEST(Auto, SurvivesMembershipChangesWhileItScatters) {
  const std::string backend = fmt::format(
      "sim(nodes=24, step_ms=20, {}, failure_prob=0.002, rejoin_prob=0.2, min_ranks=1)", link_of(30));
  const ProcessResult run = Program()({"run", "--method", "auto", "--task", "mlp(hidden=256)", "--backend",
                                       backend, "--steps", "100", "--json"});
  ASSERT_EQ(run.code, 0) << run.err;
  EXPECT_THAT(run.err, HasSubstr("reduce-scatter"));
  const auto summary = nlohmann::json::parse(run.out);
  EXPECT_LT(summary["last"]["comm/consensus_distance"], 1e-9);
  EXPECT_GT(summary["accuracy"], 0.8);
}

// The prediction leaves out the probe.
TEST(Auto, TakesThePredictedTime) {
  constexpr long steps = 300;
  for (const std::string& link : {std::string(fast), link_of(0.3), link_of(3), link_of(100)}) {
    const RunCase test_case = run_of(link, steps);
    Args args(parse_spec(test_case.backend));
    const Timing predicted = simulate_timing(make_method(parse_recipe(test_case.recipe)),
                                             make_task(task)->layout(), {parse_sim_settings(args)}, steps);
    EXPECT_NEAR(run_case(test_case).records.back().time_s, predicted.time_s, 5 * step_s) << link;
  }
}

TEST(Auto, LengthensThePeriodIfCompressionIsSlow) {
  // Copying the model takes half of a step.
  const RunCase test_case = run_of(link_of(100) + ", copy_gb_per_s=0.004", 300);
  const LoggedRun run = run_logged(test_case);
  EXPECT_GT(run.plans.back().to, run.plans.front().to);
  EXPECT_LT(run.last().mixing_s, 0.35 * run.last().time_s);
  EXPECT_GT(run.plans.back().bits, 2 * run.plans.front().bits) << "a longer period needs larger messages";
  Args args(parse_spec(test_case.backend));
  const Timing predicted = simulate_timing(make_method(parse_recipe(test_case.recipe)),
                                           make_task(task)->layout(), {parse_sim_settings(args)}, 300);
  EXPECT_NEAR(run.last().time_s, predicted.time_s, 5 * step_s);
}

// A membership change may abort the exact average. Compressing the distance from the old shared model would
// lose the progress.
TEST(Auto, RepeatsAnExactAverageUntilOneCompletes) {
  const MethodConfig method = make_method(load_recipe("auto"));
  RoundSchedule schedule(method, {.nodes = 4});
  EXPECT_EQ(schedule.at(0).due, SyncAction::gradients);
  schedule.on_probe(1, {.elements = 1e6, .s_per_byte = 1e-6, .step_s = 0.01, .overlaps = true});
  EXPECT_EQ(schedule.at(1).due, SyncAction::exact);
  EXPECT_EQ(schedule.at(2).due, SyncAction::exact);
  schedule.on_shared_model_updated();
  EXPECT_EQ(schedule.at(1000).due, SyncAction::parameters);
}

TEST(Auto, RejectsSettingsThatItCannotAdapt) {
  for (const auto& [key, value] : {std::pair{"global_codec", "topk"},
                                   {"global_codec", "bf16"},
                                   {"delay", "0"},
                                   {"topology", "ring"},
                                   {"merge", "0.5"}}) {
    Recipe recipe = load_recipe("auto");
    set(recipe, key, value);
    EXPECT_THAT([&] { run_case({print(recipe)}); }, ThrowsMessage<RuntimeError>(HasSubstr("requires")))
        << key;
  }
}

TEST(UpdateScale, RestoresTheLengthOfIndependentUpdatesOnlyForAdaptiveOptimizers) {
  UpdateScale adam(true), coherent(true), sgd(false);
  adam.observe({1, 1, 0.25}, 1);
  coherent.observe({1, 1, 1}, 1);
  sgd.observe({1, 1, 0.25}, 1);
  EXPECT_EQ(adam.factor(adam.length_ratio(1, 4, 4)), 2);
  EXPECT_EQ(coherent.factor(coherent.length_ratio(1, 4, 4)), 1);
  EXPECT_EQ(sgd.factor(sgd.length_ratio(1, 4, 4)), 1);
}

TEST(UpdateScale, LengthensPersistentUpdatesUpToIndependentOnes) {
  UpdateScale scale(true);
  scale.observe({1, 1.25, 1}, 1);
  EXPECT_EQ(scale.length_ratio(0, 4, 4), scale.length_ratio(1, 4, 4));
  EXPECT_EQ(scale.length_ratio(5, 4, 4), 1.5);
  EXPECT_EQ(scale.length_ratio(100, 4, 4), 2);
}

TEST(UpdateScale, LengthensAWeightedMeanOnlyAsFarAsItIsShort) {
  UpdateScale scale(true);
  scale.observe({1, 1, 0.25}, 1);
  EXPECT_EQ(scale.length_ratio(1, 4, 2.25), 1.5);
  EXPECT_EQ(scale.length_ratio(1, 4, 1), 1) << "one node has all the weight";
}

TEST(UpdateScale, EstimatesTheCorrelationOfTwoNodes) {
  // Four unit vectors with correlation r have a mean whose squared length is (1 + 3 r) / 4.
  for (const double correlation : {-0.2, 0.0, 0.3, 1.0}) {
    UpdateScale scale(false);
    scale.observe({1, 1, (1 + 3 * correlation) / 4}, 1);
    EXPECT_NEAR(scale.correlation(4), std::max(0.0, correlation), 1e-12);
  }
  EXPECT_EQ(UpdateScale(false).correlation(4), 1) << "before the first round";
}

TEST(UpdateScale, BacksOffOnlyAfterTheFirstRounds) {
  UpdateScale scale(false);
  long round = 0;
  for (const double energy : {1e-6, 1e-3, 1.0, 1.0, 1.0})
    EXPECT_FALSE(scale.observe({energy, 1, 1}, ++round));
  EXPECT_EQ(scale.factor(scale.length_ratio(1, 4, 4)), 1);
  EXPECT_TRUE(scale.observe({20, 1, 1}, ++round));
  EXPECT_EQ(scale.factor(scale.length_ratio(1, 4, 4)), 0.5);
}

TEST(UpdateScale, DoesNotBackOffWhileMomentumBuildsUpUnderASteadyGradient) {
  UpdateScale scale(false);
  double length = 0;
  for (long round = 1; round <= 100; ++round) {
    length = 0.9 * length + 1;
    EXPECT_FALSE(scale.observe({length * length, 1, 1}, round)) << round;
  }
}

// Returns the estimate after the updates of an optimizer with momentum, whose gradients are noise.
double committed_updates(float momentum, double unsampled_energy = 0) {
  UpdateSamples samples(1'000'000);
  std::vector<float> update(samples.latest().size());
  for (std::uint64_t step = 0; step < 1000; ++step) {
    for (std::size_t k = 0; k < update.size(); ++k)
      update[k] = momentum * update[k] + static_cast<float>(Key(step).uniform(k) - 0.5);
    tacit_pass pass{};
    samples.request(pass);
    std::ranges::copy(update, pass.samples);
    const double energy = std::inner_product(update.begin(), update.end(), update.begin(), 0.0);
    samples.observe((1 + unsampled_energy) * energy * static_cast<double>(pass.sample_stride));
  }
  return samples.committed_updates();
}

TEST(UpdateSamples, EstimateTheMovementToWhichMomentumHasCommitted) {
  EXPECT_NEAR(committed_updates(0), 0, 0.1);
  EXPECT_NEAR(committed_updates(0.9F), 9, 1.5);
  EXPECT_NEAR(committed_updates(0.99F), 99, 15);
  EXPECT_EQ(committed_updates(-0.9F), 0) << "oscillating updates";
  EXPECT_LT(committed_updates(0.9F, 3), 0.5) << "a few large elements between the samples";
  EXPECT_EQ(UpdateSamples(1).committed_updates(), 0) << "before the first update";
}

// The first steps of a transformer all point the same way. Lengthened, they overshoot onto a plateau.
TEST(UpdateSamples, OnlyALastingDirectionIsPersistent) {
  UpdateSamples samples(100);
  const auto repeat_update = [&](int rounds, float value = 1) {
    for (int round = 0; round < rounds; ++round) {
      tacit_pass pass{};
      samples.request(pass);
      std::fill_n(pass.samples, pass.sample_count, value);
      samples.observe(100 * value * value);
    }
    return samples.persistence();
  };
  EXPECT_LT(repeat_update(20), 1.3);
  const double persistence = repeat_update(200);
  EXPECT_GT(persistence, 19);
  for (const float unusable : {INFINITY, NAN, 0.0F}) EXPECT_EQ(repeat_update(1, unusable), persistence);
}

TEST(UpdateScale, StabilizesALearningRateThatDivergesWithADelay) {
  const auto train = [](const char* inner, const char* rescale) {
    Recipe recipe = load_recipe("auto");
    set(recipe, "schedule", "every(1)");
    set(recipe, "inner", inner);
    set(recipe, "global_codec", "sparse(density=0.2)");
    set(recipe, "rescale", rescale);
    return run_case({print(recipe), "quadratic(dim=1000, heterogeneity=0.1)", "sim(nodes=4)", 60}).summary;
  };
  EXPECT_GT(train("sgd(lr=1.9)", "none").last.error, 1e10);
  const Summary stabilized = train("sgd(lr=1.9)", "adaptive");
  EXPECT_LT(stabilized.last.error, 10);
  EXPECT_THAT(stabilized.info.warnings, testing::Contains(HasSubstr("scaled down (once so far)")));
  EXPECT_THAT(train("sgd(lr=0.1)", "adaptive").info.warnings, testing::IsEmpty());
}

TEST(Extremes, ApproximateTheMinimumAndMaximumOverRanks) {
  EXPECT_NEAR(minimum_of(4 * minimum_term(0.25), 4), 0.25, 1e-12);
  EXPECT_NEAR(minimum_of(minimum_term(0.01) + 1023 * minimum_term(0.99), 1024), 0.0124, 1e-4);
  EXPECT_NEAR(maximum_of(maximum_term(2) + 3 * maximum_term(0), 4), 1.915, 1e-3);
  EXPECT_EQ(minimum_of(0, 4), 0) << "not measured";
}

}  // namespace
}  // namespace tacit::test::auto_test
