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
#include "session/trainer.h"

namespace tacit::test::faults_test {
namespace {

// Node 1 has a NaN gradient at one step, and node 2 runs out of data.
class Faulty final : public Work {
 public:
  explicit Faulty(long drained_after) : drained_after_(drained_after) {}
  double gradient(const Place& at, ConstVec x, Vec gradient, const Workspace&) const override {
    for (std::size_t j = 0; j < x.size(); ++j) gradient[j] = x[j] - static_cast<float>(at.node);
    if (at.node == 1 && at.step == 7) gradient[0] = std::nanf("");
    return 1;
  }
  bool ready(int node, long step) const override { return node != 2 || step < drained_after_; }
  Score score(ConstVec x, int part, int, const Workspace&) const override {
    return {part == 0 ? x[0] : 0.0, 0, part == 0 ? 1.0 : 0.0};
  }

 private:
  long drained_after_;
};

class FaultyTask final : public Task {
 public:
  Layout layout() const override {
    Layout layout;
    layout.add("x", 1, 5);
    return layout;
  }
  void start(Key, Vec x) const override { std::fill(x.begin(), x.end(), 0.0f); }
  std::unique_ptr<Work> on(int, Key) const override { return std::make_unique<Faulty>(10); }
};

Summary play_faulty(const Method& method, long steps) {
  const FaultyTask task;
  const auto work = task.on(4, Key(0));
  const auto world = worlds().make("sim(nodes=4)");
  tacit::Run run(method, task, *work, *world);
  run.options.steps = steps;
  return run.train(std::span<Sink* const>(), StopFlag());
}

Summary play_faulty(const std::string& recipe, long steps) {
  return play_faulty(make_method(parse_recipe(recipe)), steps);
}

TEST(Faults, DropsNonFiniteUpdatesAndToleratesExhaustedNodes) {
  for (const std::string recipe : {"gradients = \"dense\"", "schedule = \"every(5)\"", "topology = \"ring\"",
                                   "topology = \"ring\"\ndelay = 2"}) {
    const Summary summary = play_faulty(recipe, 40);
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
        "topology = \"complete\"\ncorrection = \"tracking\"", "topology = \"ring\"\ncorrection = \"tracking\"",
        "topology = \"ring\"\ncorrection = \"d2\"\nconsensus_step_size = 0.5"}) {
    const Summary summary = play_faulty(slow + recipe, 400);
    EXPECT_NEAR(summary.last.loss, 4.0 / 3, 0.02) << recipe;
  }
}

// Averages at every step and records the last consensus distance reported to it.
class Listening final : public Schedule {
 public:
  explicit Listening(std::atomic<double>& spread) : spread_(spread) {}
  std::unique_ptr<ScheduleState> start(const Horizon&) const override {
    return std::make_unique<Ear>(spread_);
  }
  bool wants_spread() const override { return true; }

 private:
  class Ear final : public ScheduleState {
   public:
    explicit Ear(std::atomic<double>& spread) : spread_(spread) {}
    Due at(long) override { return Due::everything; }
    void learn(const Agreed& agreed) override { spread_ = agreed.spread; }
    long period() const override { return 1; }

   private:
    std::atomic<double>& spread_;
  };

  std::atomic<double>& spread_;
};

// One step with lr 0.1 from a common model toward 0, 1 and 3 gives a consensus distance of 0.1^2 * 5 * 14/9
// over five elements.
TEST(Faults, ConsensusDistanceExcludesExhaustedNodes) {
  std::atomic<double> spread = 0;
  Method method = make_method(parse_recipe("schedule = \"variance\""));
  method.schedule = std::make_unique<Listening>(spread);
  play_faulty(method, 30);
  EXPECT_NEAR(spread, 0.01 * 5 * 14 / 9, 1e-6);
}

// A partly encoded gradient cannot be withdrawn, so every node skips the step and counts it.
TEST(Faults, AllNodesSkipStepWithCompressedGradients) {
  for (const std::string codec :
       {"topk(density=0.4)", "sign", "randk(density=0.4)", "qsgd", "powersgd", "int8"}) {
    const Summary summary = play_faulty("gradients = \"" + codec + "\"", 60);
    EXPECT_EQ(summary.last.dropped, 4) << codec;
    EXPECT_EQ(summary.last.consensus, 0) << codec;
    EXPECT_NEAR(summary.last.loss, 4.0 / 3, 0.15) << codec << ": the mean of the optima of nodes 0, 1 and 3";
  }
}

TEST(Faults, OverflowErrorMentionsLearningRate) {
  try {
    play({"inner = \"sgd(lr=1e9)\"", "quadratic(dim=3)", "sim(nodes=2)", 50, 50});
    FAIL();
  } catch (const Error& error) {
    EXPECT_NE(std::string(error.what()).find("learning rate"), std::string::npos) << error.what();
  }
}

TEST(Faults, OverflowErrorMentionsOuterOptimizer) {
  for (const std::string outer : {"nesterov(lr=100)", "slowmo(lr=100)"}) {
    try {
      play({"schedule = \"every(4)\"\nouter = \"" + outer + "\"", "quadratic(dim=24, noise=0.2)",
            "sim(nodes=4)", 400, 400});
      ADD_FAILURE() << outer;
    } catch (const Error& error) {
      EXPECT_NE(std::string(error.what()).find("`outer`"), std::string::npos) << error.what();
    }
  }
}

// Returns the warnings of a run in which one bit of rank `flipped`'s model is flipped (none if negative).
std::vector<std::string> warnings_of(const std::string& recipe, int nodes, int flipped) {
  bool done = flipped < 0;
  const auto flip = [&](int rank, Trainer& trainer) {
    if (done || rank != flipped || trainer.step() != 12) return;
    const Vec x = host_ops().host(trainer.node().parameters());
    x[3] = std::bit_cast<float>(std::bit_cast<std::uint32_t>(x[3]) ^ (1U << 20U));
    done = true;
  };
  const Result result =
      play({recipe, "quadratic(dim=24, noise=0.2)", fmt::format("sim(nodes={})", nodes), 40, 5}, flip);
  EXPECT_TRUE(done);
  return result.summary.info.warnings;
}

TEST(Faults, WarnsOnceAboutBitFlipInSynchronousRecipes) {
  using testing::ElementsAre, testing::HasSubstr, testing::IsEmpty;
  const std::string parallel = "gradients = \"dense\"";
  EXPECT_THAT(warnings_of(parallel, 2, 1), ElementsAre(HasSubstr("ranks 0 and 1 differ")));
  EXPECT_THAT(warnings_of(parallel, 3, 0), ElementsAre(HasSubstr("rank 0 differs")));
  EXPECT_THAT(warnings_of(parallel, 7, 5), ElementsAre(HasSubstr("rank 5 differs")));
  EXPECT_THAT(warnings_of("topology = \"ring\"", 7, 5), IsEmpty()) << "gossip replicas are expected to differ";
  EXPECT_EQ(warning_of_models(std::vector(3, std::nan(""))), "") << "training diverged on all ranks";
  int equal = 0;
  for (const std::string& name : recipe_names()) {
    const std::string recipe = shortened(name);
    if (!make_method(parse_recipe(recipe)).keeps_models_equal()) continue;
    ++equal;
    for (const int nodes : {2, 6, 8}) EXPECT_THAT(warnings_of(recipe, nodes, -1), IsEmpty()) << name;
  }
  EXPECT_GE(equal, 5);
}

}  // namespace
}  // namespace tacit::test::faults_test
