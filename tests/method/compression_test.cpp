// Tests identities and conserved quantities of compressed averaging and gossip.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cmath>
#include <numeric>

#include "harness.h"
#include "optimizers/optimizers.h"
#include "simulator/backends.h"

namespace tacit::test::coded_test {
namespace {

constexpr const char* noisy = "quadratic(dim=24, noise=0.2)";

RunResult run_recipe(const std::string& recipe, int nodes, const std::string& task = noisy, long steps = 50) {
  return run_case({recipe, task, fmt::format("sim(nodes={})", nodes), steps, steps});
}

// Returns the mean over nodes in double precision.
std::vector<double> mean(const RunResult& result) {
  std::vector<double> sum(result.parameters.front().size());
  for (const auto& x : result.parameters) {
    for (std::size_t j = 0; j < x.size(); ++j) sum[j] += x[j] / double(result.parameters.size());
  }
  return sum;
}

TEST(CompressedGradients, MatchDenseBitwiseAtFullDensity) {
  const std::string momentum = "\ninner = \"sgd(lr=0.1, momentum=0.9)\"";
  for (const int nodes : {1, 3, 8}) {
    EXPECT_EQ(parameter_bits(run_recipe("gradients = \"topk(density=1)\"" + momentum, nodes)),
              parameter_bits(run_recipe("gradients = \"dense\"" + momentum, nodes)));
  }
}

TEST(CompressedGradients, KeepAllNodesBitwiseIdentical) {
  for (const std::string codec : {"topk(density=0.1)", "gaussiank(density=0.2)", "randk(density=0.2)", "sign",
                                  "qsgd", "int8", "powersgd", "bf16", "fp16"}) {
    const RunResult result = run_recipe("gradients = \"" + codec + "\"", 5);
    for (const auto& x : result.parameters) EXPECT_EQ(x, result.parameters.front()) << codec;
  }
}

TEST(CompressedGradients, ConvergeToTheDenseOptimum) {
  for (const std::string codec : {"topk(density=0.1)", "gaussiank(density=0.1)", "randk(density=0.2)", "sign",
                                  "int8", "powersgd(rank=1)", "bf16", "qsgd"}) {
    const RunResult result =
        run_recipe("gradients = \"" + codec + "\"\ninner = \"sgd(lr=0.05, schedule=cosine)\"", 5,
                   "quadratic(dim=24)", 1500);
    EXPECT_LT(result.records.back().error, 3e-3) << codec;
  }
}

TEST(CompressedAverages, MatchDenseAtFullDensity) {
  for (const std::string rest :
       {"", "\ndelay = 2", "\ntopology = \"ring\"", "\nouter = \"nesterov(lr=0.7)\""}) {
    const RunResult compressed =
        run_recipe("schedule = \"every(7)\"\nglobal_codec = \"topk(density=1)\"" + rest, 5);
    const RunResult dense = run_recipe("schedule = \"every(7)\"" + rest, 5);
    EXPECT_LT(relative_gap(compressed, dense), 1e-5) << rest;
  }
}

TEST(RoundedGossip, PreservesTheMeanOnEveryGraph) {
  for (const std::string graph : {"ring", "one_peer", "star", "grid"}) {
    for (const std::string delay : {"0", "1"}) {
      const std::string recipe = "delay = " + delay + "\ntopology = \"" + graph + "\"";
      const std::vector<double> exact = mean(run_recipe(recipe, 6));
      for (const std::string codec : {"bf16", "fp16"}) {
        const RunResult rounded = run_recipe(recipe + "\ncodec = \"" + codec + "\"", 6);
        const std::vector<double> found = mean(rounded);
        for (std::size_t j = 0; j < exact.size(); ++j)
          EXPECT_NEAR(found[j], exact[j], 2e-5) << recipe << codec;
      }
    }
  }
}

TEST(RoundedGossip, PreservesPushSumMass) {
  for (const std::string delay : {"0", "1"}) {
    const RunResult result =
        run_recipe("topology = \"push(degree=2)\"\ncodec = \"bf16\"\ndelay = " + delay, 6);
    EXPECT_NEAR(std::accumulate(result.mass.begin(), result.mass.end(), 0.0), 6, 1e-9);
  }
}

TEST(Choco, MatchesGossipAtFullDensity) {
  for (const std::string rest : {"", "\nschedule = \"every(7)\""}) {
    const RunResult public_copies = run_recipe("topology = \"ring\"\ncodec = \"topk(density=1)\"" + rest, 5);
    EXPECT_LT(relative_gap(public_copies, run_recipe("topology = \"ring\"" + rest, 5)), 1e-5);
  }
}

TEST(Choco, ReachesConsensusOnlyWithASuitableStepSize) {
  const std::string choco = "topology = \"ring\"\ncodec = \"topk(density=0.1)\"\nconsensus_step_size = ";
  const auto consensus_distance = [&](const std::string& step_size) {
    return run_recipe(choco + step_size + "\ninner = \"sgd(lr=0.02)\"", 8, "quadratic(dim=40)", 600)
        .records.back()
        .consensus;
  };
  const double alone =
      run_recipe("inner = \"sgd(lr=0.02)\"", 8, "quadratic(dim=40)", 600).records.back().consensus;
  EXPECT_LT(consensus_distance("0.1"), 0.2 * alone);
  EXPECT_GT(consensus_distance("1"), alone) << "check() warns about this step size";
}

TEST(Corrections, ReachTheOptimumOnNonIidDataUnlikePlainGossip) {
  const auto error = [](const std::string& rest) {
    return run_recipe("topology = \"ring\"\ninner = \"sgd(lr=0.1)\"" + rest, 8,
                      "quadratic(dim=20, heterogeneity=2)", 4000)
        .records.back()
        .error;
  };
  EXPECT_GT(error(""), 0.1);
  EXPECT_LT(error("\ncorrection = \"d2\"\nconsensus_step_size = 0.5"), 1e-9) << "d2 must not drift";
  EXPECT_LT(error("\ncorrection = \"d2\"\nconsensus_step_size = 0.5\nschedule = \"every(9)\""), 1e-6);
  EXPECT_LT(error("\ncorrection = \"tracking\""), 1e-9);
  EXPECT_LT(error("\ncorrection = \"tracking\"\nschedule = \"every(9)\""), 1e-9);
}

TEST(AdaptiveSchedules, PiggybackLossAndConsensusDistanceOnTheAverage) {
  for (const std::string schedule : {"aga(initial_period=3)", "variance(initial_period=3)",
                                     "lupa(initial_period=3)", "adacomm(initial_period=9)"}) {
    const RunResult result = run_recipe("schedule = \"" + schedule + "\"", 4, noisy, 200);
    const auto averages = double(result.records.back().averages);
    ASSERT_GT(averages, 5);
    EXPECT_EQ(result.traffic[1].messages, averages * 2 * 3) << schedule;
    EXPECT_EQ(result.traffic[1].bytes, averages * 2 * 3 / 4.0 * (24 * 4 + 5 * 8)) << schedule;
  }
}

TEST(Fda, MonitorsEveryStepAndAveragesOnDrift) {
  const std::string drops = "inner = \"sgd(lr=0.1, schedule=step(milestones=[100], factor=0.1))\"\n";
  const RunCase test_case{drops + "schedule = \"fda(initial_period=4)\"", noisy, "sim(nodes=4)", 400, 100};
  const RunResult result = run_case(test_case);
  const auto averages = [&](std::size_t record) { return result.records[record].averages; };
  EXPECT_GT(averages(1), 12);
  EXPECT_LT(averages(4) - averages(1), averages(1))
      << "a tenth of the learning rate needs fewer averages in three times the steps";
  const double between = 399.0 - static_cast<double>(averages(4) - 1);  // steps that end without an average
  EXPECT_EQ(result.traffic[1].messages, 2 * 3 * (between + static_cast<double>(averages(4))));
  RunCase threads = test_case;
  threads.backend = "threads(nodes=4)";
  EXPECT_EQ(parameter_bits(run_case(threads)), parameter_bits(result));
}

TEST(Budget, ChoosesThePeriodFromNetworkSpeed) {
  const auto period = [](const std::string& link, const std::string& wait_fraction) {
    const RunCase test_case{"schedule = \"budget(drift=1e9, wait_fraction=" + wait_fraction + ")\"",
                            "quadratic(dim=1000, noise=0.1)", "sim(nodes=4, step_ms=1, " + link + ")", 400,
                            400};
    const RunResult result = run_case(test_case);
    EXPECT_EQ(parameter_bits(run_case(test_case)), parameter_bits(result));
    return 400.0 / static_cast<double>(result.records.back().averages);
  };
  EXPECT_NEAR(period("latency_us=1000, gbit_per_s=1000", "0.5"), 3, 0.1)
      << "an average takes just over two milliseconds";
  EXPECT_NEAR(period("latency_us=1000, gbit_per_s=1000", "0.25"), 7, 0.3);
  EXPECT_LT(period("latency_us=1, gbit_per_s=1000", "0.1"), 1.2) << "the wait is negligible";
}

TEST(Budget, DelaysAveragesByTheirDuration) {
  const RunCase test_case{"schedule = \"budget(initial_period=2, min_period=2, drift=1e9)\"\ndelay = 2",
                          "quadratic(dim=1000, noise=0.1)", "sim(nodes=4, step_ms=1, latency_us=2500)", 400,
                          400};
  const LogRecord last = run_case(test_case).records.back();
  EXPECT_NEAR(400.0 / static_cast<double>(last.averages), 5, 0.7) << "an average takes five milliseconds";
  EXPECT_LT(last.wait_s, 0.15 * last.time_s) << "the wait budget is 10%";
}

TEST(Fragments, AreEachAveragedOncePerPeriod) {
  const std::string frozen = "inner = \"sgd(lr=0.000000001)\"\n";
  const std::string streams = "schedule = \"every(8)\"\nfragments = 4\n";
  const auto messages = [&](const std::string& recipe) {
    return run_recipe(frozen + recipe, 4, noisy, 80).traffic[0];
  };
  const Traffic whole = messages("schedule = \"every(8)\""), parts = messages(streams);
  EXPECT_EQ(parts.messages, 4 * whole.messages);
  EXPECT_EQ(parts.bytes, whole.bytes + 30 * 2 * 3 / 4.0 * 40) << "every fragment includes the scalars";
  EXPECT_EQ(run_recipe(streams, 4, noisy, 80).records.back().averages, 10);
}

TEST(Fragments, WorkInLargeNumbersWithCompression) {
  const std::string recipe =
      "schedule = \"every(16)\"\nfragments = 16\nglobal_codec = \"int8\"\ngradients = \"topk(density=0.5)\"";
  const RunResult sim = run_case({recipe, noisy, "sim(nodes=3)", 100, 100});
  EXPECT_EQ(parameter_bits(sim), parameter_bits(run_case({recipe, noisy, "threads(nodes=3)", 100, 100})));
}

TEST(Merge, PreservesPushSumMass) {
  const std::string frozen =
      "topology = \"push\"\nschedule = \"every(6)\"\ninner = \"sgd(lr=0.000000000001)\"\nmerge = ";
  EXPECT_LT(run_recipe(frozen + "0.9", 8, noisy, 24).records.back().consensus, 1e-10);
  const std::vector<double> mass = run_recipe(frozen + "0.9", 8, noisy, 24).mass;
  EXPECT_NEAR(std::accumulate(mass.begin(), mass.end(), 0.0), 8, 1e-9);
}

TEST(Fragments, MergeKeepsAFractionOfTheLocalModel) {
  const std::string once = "schedule = \"every(50)\"\n";
  const double alone = run_recipe("", 4).records.back().consensus;
  EXPECT_NEAR(run_recipe(once + "merge = 0.5", 4).records.back().consensus, 0.25 * alone, 1e-6 * alone);
  EXPECT_EQ(run_recipe(once + "merge = 0", 4).records.back().consensus, 0);
}

// Records the period changes of a schedule.
class Listener final : public Sink {
 public:
  void on_period_change(const PeriodChange& change) override { changes.push_back(change); }
  std::vector<PeriodChange> changes;
};

TEST(AdaptiveSchedules, ReportEveryChangeOnceWithItsReason) {
  const MethodConfig method =
      make_method(parse_recipe("schedule = \"aga(initial_period=3, exponent=4)\"\ninner = \"sgd(lr=0.02)\""));
  const auto task = tasks().make("quadratic(dim=10)");
  const auto backend = backends().make("sim(nodes=3)");
  const auto work = task->shard(3, Key(0));
  tacit::TaskRun run(method, *task, *work, *backend);
  run.options.steps = 200;
  Listener listener;
  Sink* sinks[] = {&listener};
  run.train(sinks, StopFlag());
  ASSERT_GE(listener.changes.size(), 2U);
  long period = 3;
  for (const PeriodChange& change : listener.changes) {
    EXPECT_EQ(change.from, period);
    EXPECT_NE(change.to, period);
    EXPECT_FALSE(change.reason.empty());
    period = change.to;
  }
}

}  // namespace
}  // namespace tacit::test::coded_test
