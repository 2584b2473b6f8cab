// Checks that the timing prediction matches the `sim` backend.
#include "planner/timing.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>

#include "harness.h"
#include "optimizers/optimizers.h"

namespace tacit::test::timing_test {
namespace {

SimSettings parse_sim(const std::string& spec) {
  Args args(parse_spec(spec));
  return parse_sim_settings(args);
}

Timing predict_timing(const std::string& recipe, const std::string& task, const std::string& backend,
                      long steps) {
  return simulate_timing(make_method(parse_recipe(recipe)), tasks().make(task)->layout(),
                         {parse_sim(backend)}, steps);
}

class Timings : public testing::TestWithParam<std::string> {};

TEST_P(Timings, PredictionMatchesSimulatedRun) {
  constexpr long steps = 40;
  const std::string recipe = shortened_recipe(GetParam()), task = "quadratic(dim=4096)";
  for (const std::string backend : {"sim(nodes=8, latency_us=100, gbit_per_s=0.1)",
                                    "sim(nodes=8, latency_us=2000, gbit_per_s=1, all_reduce=halving)",
                                    "sim(nodes=8, gbit_per_s=0.05, nodes_per_host=4, host_gbit_per_s=2)"}) {
    const RunResult result = run_case({recipe, task, backend, steps, steps});
    const Timing predicted = predict_timing(recipe, task, backend, steps);
    // Variable-size messages and adaptive periods are only approximated.
    const MethodConfig method = make_method(parse_recipe(recipe));
    const bool varies = method.gradients->has_variable_size || method.codec->has_variable_size ||
                        method.global_codec->has_variable_size;
    const bool adapts = method.schedule->is_adaptive && !method.schedule->wants_times;
    const double tolerance = adapts ? 0.5 : varies ? 0.2 : 1e-9;
    const LogRecord& last = result.records.back();
    EXPECT_NEAR(predicted.time_s, last.time_s, tolerance * last.time_s) << backend;
    EXPECT_NEAR(predicted.waited_s, last.wait_s, tolerance * last.time_s) << backend;
  }
}

INSTANTIATE_TEST_SUITE_P(All, Timings, testing::ValuesIn(recipe_names()), [](const auto& tested) {
  std::string name = tested.param;
  std::replace(name.begin(), name.end(), '-', '_');
  return name;
});

TEST(Timing, SamplesSameStragglersAsSimulatedRun) {
  const std::string backend = "sim(nodes=8, gbit_per_s=0.1, stragglers=0.1, slowdown=5)";
  for (const std::string recipe :
       {"gradients = \"dense\"", "topology = \"ring\"", "schedule = \"every(4)\""}) {
    const double time_s = run_case({recipe, "quadratic(dim=1000)", backend, 200, 200}).records.back().time_s;
    EXPECT_NEAR(predict_timing(recipe, "quadratic(dim=1000)", backend, 200).time_s, time_s, 1e-9 * time_s)
        << recipe;
  }
}

TEST(Timing, ChargesTheSameCodecTimesAsSimulatedRun) {
  const std::string task = "quadratic(dim=4096, rows=64)";
  for (const std::string recipe :
       {"gradients = \"powersgd\"", "gradients = \"sparse\"", "topology = \"star\"\ncodec = \"bf16\"",
        "topology = \"ring\"\ncodec = \"topk\"\nconsensus_step_size = 0.001",
        "schedule = \"every(4)\"\nfragments = 2\nglobal_codec = \"int8\"",
        "schedule = \"every(2)\"\nglobal_codec = \"fp16\"\noptimizer_state = \"average\"\ninner = "
        "\"sgd(momentum=0.5)\"",
        "schedule = \"every(2)\"\ndelay = 2\nglobal_codec = \"sparse\"\ndelay_correction = \"lookahead\""}) {
    for (const int nodes : {2, 4}) {
      const std::string backend = fmt::format("sim(nodes={}, gbit_per_s=0.01, copy_gb_per_s=0.02)", nodes);
      const LogRecord last = run_case({recipe, task, backend, 40, 40}).records.back();
      const Timing predicted = predict_timing(recipe, task, backend, 40);
      EXPECT_GT(last.mixing_s, 0.005) << recipe;
      EXPECT_NEAR(predicted.time_s, last.time_s, 1e-9) << recipe << backend;
      EXPECT_NEAR(predicted.waited_s, last.wait_s, 1e-9) << recipe << backend;
      EXPECT_NEAR(predicted.computed_s + predicted.codec_s, last.compute_s + last.mixing_s, 1e-9)
          << recipe << backend;
    }
  }
}

TEST(Timing, OverlapsBucketsWithBackwardPass) {
  const MethodConfig method = make_method(parse_recipe("gradients = \"bf16(bucket=0.1)\""));
  const Layout layout = tasks().make("quadratic(dim=1000000)")->layout();
  Cluster cluster{parse_sim("sim(nodes=4, gbit_per_s=1, latency_us=0, step_ms=100, copy_gb_per_s=0)")};
  const double sent_s = 1.5 * 2e6 * 8e-9;  // 24 ms
  EXPECT_NEAR(simulate_timing(method, layout, cluster, 10).step_s(), 0.1 + sent_s, 1e-4);
  cluster.overlap_gradients = true;
  EXPECT_NEAR(simulate_timing(method, layout, cluster, 10).step_s(), 0.1 + sent_s / 20,
              1e-4);  // the last of 20 buckets
  cluster.backend.network.inter_host.s_per_byte *= 10;
  EXPECT_NEAR(simulate_timing(method, layout, cluster, 10).step_s(), 0.1 / 3 + 0.1 / 30 + 10 * sent_s, 1e-3);
}

}  // namespace
}  // namespace tacit::test::timing_test
