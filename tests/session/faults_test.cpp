// Tests nodes that run out of data or produce non-finite values.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <atomic>
#include <bit>
#include <cmath>
#include <cstdint>

#include "base/error.h"
#include "harness.h"
#include "optimizers/optimizers.h"
#include "runner/trainer.h"
#include "simulator/backends.h"

namespace tacit::test::faults_test {
namespace {

// Node 1 has a NaN gradient at one step, and node 2 runs out of data.
class Faulty final : public ShardedTask {
 public:
  explicit Faulty(long data_steps) : data_steps_(data_steps) {}
  double gradient(const BatchId& batch_id, ConstVec x, Vec gradient, const Workspace&) const override {
    for (std::size_t j = 0; j < x.size(); ++j) gradient[j] = x[j] - static_cast<float>(batch_id.node);
    if (batch_id.node == 1 && batch_id.step == 7) gradient[0] = std::nanf("");
    return 1;
  }
  bool has_data(int node, long step) const override { return node != 2 || step < data_steps_; }
  Score evaluate(ConstVec x, int part, int, const Workspace&) const override {
    return {part == 0 ? x[0] : 0.0, 0, part == 0 ? 1.0 : 0.0};
  }

 private:
  long data_steps_;
};

class FaultyTask final : public Task {
 public:
  Layout layout() const override {
    Layout layout;
    layout.add("x", 1, 5);
    return layout;
  }
  void initialize(Key, Vec x) const override { std::fill(x.begin(), x.end(), 0.0f); }
  std::unique_ptr<ShardedTask> shard(int, Key) const override { return std::make_unique<Faulty>(10); }
};

Summary run_faulty(const MethodConfig& method, long steps) {
  const FaultyTask task;
  const auto work = task.shard(4, Key(0));
  const auto backend = backends().make("sim(nodes=4)");
  tacit::TaskRun run(method, task, *work, *backend);
  run.options.steps = steps;
  return run.train(std::span<Sink* const>(), StopFlag());
}

Summary run_faulty(const std::string& recipe, long steps) {
  return run_faulty(make_method(parse_recipe(recipe)), steps);
}

TEST(Faults, DropsNonFiniteUpdatesAndToleratesExhaustedNodes) {
  for (const std::string recipe : {"gradients = \"dense\"", "schedule = \"every(5)\"", "topology = \"ring\"",
                                   "topology = \"ring\"\ndelay = 2"}) {
    const Summary summary = run_faulty(recipe, 40);
    EXPECT_EQ(summary.last.dropped, 1) << recipe;
    EXPECT_TRUE(std::isfinite(summary.last.loss)) << recipe;
    EXPECT_EQ(summary.last.step, 40);
  }
}

// The optima of nodes 0, 1 and 3 average 4/3. Node 2 runs out of data, and its stale state must not bias the
// others.
TEST(Faults, ConvergesToOptimumOfRemainingNodes) {
  const std::string slow = "inner = \"sgd(lr=0.2, schedule=cosine)\"\n";
  for (const std::string recipe :
       {"gradients = \"dense\"", "gradients = \"topk(density=0.4)\"", "schedule = \"every(5)\"",
        "schedule = \"every(5)\"\nglobal_codec = \"int8\"",
        "schedule = \"every(4)\"\nfragments = 4\nglobal_codec = \"bf16\"",
        "topology = \"complete\"\ncorrection = \"tracking\"",
        "topology = \"ring\"\ncorrection = \"tracking\"",
        "topology = \"ring\"\ncorrection = \"d2\"\nconsensus_step_size = 0.5"}) {
    const Summary summary = run_faulty(slow + recipe, 400);
    EXPECT_NEAR(summary.last.loss, 4.0 / 3, 0.02) << recipe;
  }
}

// Averages at every step and records the last consensus distance reported to it.
class RecordingState final : public ScheduleState {
 public:
  RecordingState(const Horizon&, std::atomic<double>& consensus_distance)
      : consensus_distance_(consensus_distance) {}
  SyncAction at(long) override { return SyncAction::parameters; }
  void on_average(const AverageStats& stats) override { consensus_distance_ = stats.consensus_distance; }
  long period() const override { return 1; }

 private:
  std::atomic<double>& consensus_distance_;
};

// One step with lr 0.1 from a common model toward 0, 1 and 3 gives a consensus distance of 0.1^2 * 5 * 14/9
// over five elements.
TEST(Faults, ConsensusDistanceExcludesExhaustedNodes) {
  std::atomic<double> consensus_distance = 0;
  MethodConfig method = make_method(parse_recipe("schedule = \"variance\""));
  method.schedule = make_schedule<RecordingState>({.is_adaptive = true, .wants_consensus_distance = true},
                                                  std::ref(consensus_distance));
  run_faulty(method, 30);
  EXPECT_NEAR(consensus_distance, 0.01 * 5 * 14 / 9, 1e-6);
}

// A partly encoded gradient cannot be withdrawn, so every node skips the step and counts it.
TEST(Faults, AllNodesSkipStepWithCompressedGradients) {
  for (const std::string codec :
       {"topk(density=0.4)", "sign", "randk(density=0.4)", "qsgd", "powersgd", "int8"}) {
    const Summary summary = run_faulty("gradients = \"" + codec + "\"", 60);
    EXPECT_EQ(summary.last.dropped, 4) << codec;
    EXPECT_EQ(summary.last.consensus, 0) << codec;
    EXPECT_NEAR(summary.last.loss, 4.0 / 3, 0.15) << codec << ": the mean of the optima of nodes 0, 1 and 3";
  }
}

TEST(Faults, OverflowErrorMentionsLearningRate) {
  try {
    run_case({"inner = \"sgd(lr=1e9)\"", "quadratic(dim=3)", "sim(nodes=2)", 50, 50});
    FAIL();
  } catch (const RuntimeError& error) {
    EXPECT_NE(std::string(error.what()).find("learning rate"), std::string::npos) << error.what();
  }
}

TEST(Faults, OverflowErrorMentionsOuterOptimizer) {
  for (const std::string outer : {"nesterov(lr=100)", "slowmo(lr=100)"}) {
    try {
      run_case({"schedule = \"every(4)\"\nouter = \"" + outer + "\"", "quadratic(dim=24, noise=0.2)",
                "sim(nodes=4)", 400, 400});
      ADD_FAILURE() << outer;
    } catch (const RuntimeError& error) {
      EXPECT_NE(std::string(error.what()).find("`outer`"), std::string::npos) << error.what();
    }
  }
}

// Returns the warnings of a run in which one bit of rank `flipped`'s model is flipped (none if negative).
std::vector<std::string> warnings_of(const std::string& recipe, int nodes, int flipped) {
  bool done = flipped < 0;
  const auto flip = [&](int rank, Synchronizer& synchronizer) {
    if (done || rank != flipped || synchronizer.step() != 12) return;
    const Vec x = synchronizer.node().parameters().span();
    x[3] = std::bit_cast<float>(std::bit_cast<std::uint32_t>(x[3]) ^ (1U << 20U));
    done = true;
  };
  const RunResult result =
      run_case({recipe, "quadratic(dim=24, noise=0.2)", fmt::format("sim(nodes={})", nodes), 40, 5}, flip);
  EXPECT_TRUE(done);
  return result.summary.info.warnings;
}

TEST(Faults, WarnsOnceAboutBitFlipInSynchronousRecipes) {
  using testing::ElementsAre, testing::HasSubstr, testing::IsEmpty;
  const std::string parallel = "gradients = \"dense\"";
  EXPECT_THAT(warnings_of(parallel, 2, 1), ElementsAre(HasSubstr("ranks 0 and 1 differ")));
  EXPECT_THAT(warnings_of(parallel, 3, 0), ElementsAre(HasSubstr("rank 0 differs")));
  EXPECT_THAT(warnings_of(parallel, 7, 5), ElementsAre(HasSubstr("rank 5 differs")));
  EXPECT_THAT(warnings_of("topology = \"ring\"", 7, 5), IsEmpty())
      << "gossip replicas are expected to differ";
  EXPECT_EQ(replica_mismatch_warning(std::vector(3, std::nan(""))), "") << "training diverged on all ranks";
  int equal = 0;
  for (const std::string& name : recipe_names()) {
    const std::string recipe = shortened_recipe(name);
    if (!make_method(parse_recipe(recipe)).keeps_models_equal()) continue;
    ++equal;
    for (const int nodes : {2, 6, 8}) EXPECT_THAT(warnings_of(recipe, nodes, -1), IsEmpty()) << name;
  }
  EXPECT_GE(equal, 5);
}

}  // namespace
}  // namespace tacit::test::faults_test
