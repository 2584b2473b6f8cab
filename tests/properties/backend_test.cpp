// Every recipe must give bitwise identical results on every backend.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>

#include "base/error.h"
#include "expect_same.h"
#include "harness.h"
#include "optimizers/optimizers.h"
#include "simulator/backends.h"

namespace tacit::test::backend_laws {
namespace {

// A task with matrices, for codecs that depend on tensor shapes.
constexpr const char* with_matrices =
    "mlp(hidden=8, features=6, classes=3, samples=40, eval_samples=40, batch=4)";

class EveryRecipe : public testing::TestWithParam<std::string> {};

TEST_P(EveryRecipe, IsBitwiseIdenticalAcrossBackends) {
  for (const int nodes : {1, 2, 5, 8}) {
    if (nodes % load_recipe(GetParam()).group_size != 0) continue;
    RunCase config{shortened_recipe(GetParam()), "quadratic(dim=37, noise=0.3)", "", 40};
    if (nodes == 5) config.task = with_matrices;
    const auto on = [&](const std::string& backend) {
      config.backend = backend;
      return run_case(config);
    };
    const RunResult sim = on(fmt::format("sim(nodes={})", nodes));
    const RunResult workers = on(fmt::format("sim(nodes={}, threads=2)", nodes));
    const RunResult threads = on(fmt::format("threads(nodes={})", nodes));
    SCOPED_TRACE(nodes);
    expect_same(sim, workers);
    expect_same(sim, threads);
    for (std::size_t k = 0; k < sim.records.size(); ++k) {
      EXPECT_EQ(sim.records[k].consensus, workers.records[k].consensus);
    }
  }
}

TEST_P(EveryRecipe, EqualsPlainTrainingOnOneNode) {
  const Recipe recipe = parse_recipe(shortened_recipe(GetParam()));
  const MethodConfig method = make_method(recipe);
  if (recipe.group_size > 1 || method.outer->num_buffers > 0)
    GTEST_SKIP() << "an outer optimizer also affects a single node";
  for (const CodecConfig* codec : {method.gradients.get(), method.codec.get(), method.global_codec.get()}) {
    if (codec->element_type != DType::float32) GTEST_SKIP() << "a lossy codec also affects a single node";
  }
  const std::string task = "quadratic(dim=37, noise=0.3)";
  const Recipe plain = [&] {
    Recipe result;
    result.inner = recipe.inner;
    return result;
  }();
  const RunResult with = run_case({shortened_recipe(GetParam()), task, "sim(nodes=1)", 40});
  const RunResult without = run_case({print(plain), task, "sim(nodes=1)", 40});
  if (recipe.delay == 0 && recipe.optimizer_state == "keep" && recipe.correction == "none") {
    EXPECT_EQ(parameter_bits(with), parameter_bits(without));
  } else {
    EXPECT_LT(relative_gap(with, without), 1e-5);
  }
}

INSTANTIATE_TEST_SUITE_P(Library, EveryRecipe, testing::ValuesIn(recipe_names()), [](const auto& config) {
  std::string name = config.param;
  for (char& c : name) c = c == '-' ? '_' : c;
  return name;
});

// A node program that runs a callback for each phase.
class ScriptedProgram final : public NodeProgram {
 public:
  explicit ScriptedProgram(std::function<bool(int)> on_phase) : on_phase_(std::move(on_phase)) {}
  bool advance() override { return on_phase_(phase_++); }

 private:
  std::function<bool(int)> on_phase_;
  int phase_ = 0;
};

TEST(SimBackend, MissingMessageErrorNamesNodesAndRound) {
  const auto backend = backends().make("sim(nodes=3)");
  const auto make = [](Engine& engine) -> std::unique_ptr<NodeProgram> {
    auto request = std::make_shared<Request>();
    return std::make_unique<ScriptedProgram>([&engine, request](int phase) {
      static constexpr int peer = 2;
      if (engine.rank() != 0) return phase == 0;
      if (phase == 0) {
        *request = engine.exchange({Channel::gossip, 17, {}, {}, {&peer, 1}});
        return true;
      }
      request->wait();
      return false;
    });
  };
  try {
    backend->run(make);
    FAIL() << "expected an error for the missing message";
  } catch (const RuntimeError& error) {
    EXPECT_THAT(error.what(), testing::AllOf(testing::HasSubstr("node 0"), testing::HasSubstr("step 17"),
                                             testing::HasSubstr("node 2"), testing::HasSubstr("gossip")));
  }
}

// A node without a peer in one round must not run ahead of its peers in the next.
TEST(Matcha, IsBitwiseIdenticalAcrossBackendsWithIdleNodes) {
  for (const std::string recipe : {"topology = \"matcha(budget=0.3)\"",
                                   "topology = \"matcha(base=star, budget=0.3)\"\nschedule = \"every(7)\"",
                                   "topology = \"matcha(base=star, budget=0.3)\"\ndelay = 2"}) {
    const auto in = [&](const std::string& backend) {
      return parameter_bits(run_case({recipe, "quadratic(dim=12)", backend, 40}));
    };
    EXPECT_EQ(in("sim(nodes=9)"), in("threads(nodes=9)")) << recipe;
    EXPECT_EQ(in("sim(nodes=9)"), in("sim(nodes=9, threads=2)")) << recipe;
  }
}

// A fast pair must not reuse the message from which a slow node is still reading the global mean.
TEST(ThreadsBackend, KeepGroupAndGlobalMeansSeparate) {
  std::vector<long> errors(12);
  const auto make = [&](Engine& engine) -> std::unique_ptr<NodeProgram> {
    return std::make_unique<ScriptedProgram>([&](int step) {
      const bool all = step % 5 == 0;
      const Group group = all ? Group{0, 1, 12} : Group{engine.rank() / 2 * 2, 1, 2};
      std::vector<double> scalars(all ? 200000 : 1, 1.0);
      Request request =
          engine.all_reduce({all ? Channel::gradients : Channel::group, step, {}, scalars, group});
      request.finish();
      const bool correct = std::count(scalars.begin(), scalars.end(), group.count) == std::ssize(scalars);
      errors[static_cast<std::size_t>(engine.rank())] += correct ? 0 : 1;
      return step < 20;
    });
  };
  backends().make("threads(nodes=12, timeout_s=20)")->run(make);
  EXPECT_EQ(errors, std::vector<long>(12));
}

TEST(ThreadsBackend, AllStopAndReportFailedNode) {
  const auto backend = backends().make("threads(nodes=3)");
  const auto make = [](Engine& engine) -> std::unique_ptr<NodeProgram> {
    return std::make_unique<ScriptedProgram>([&engine](int) -> bool {
      if (engine.rank() == 1) fail("node 1: the disk is full");
      std::vector<double> scalars(1);
      Request request = engine.all_reduce({Channel::schedule, 0, {}, scalars, {0, 1, 3}});
      request.wait();
      return false;
    });
  };
  try {
    backend->run(make);
    FAIL() << "expected the failure to propagate";
  } catch (const RuntimeError& error) {
    EXPECT_THAT(error.what(), testing::HasSubstr("node 1: the disk is full"));
  }
}

TEST(ThreadsBackend, TimeoutErrorNamesMissingNode) {
  const auto backend = backends().make("threads(nodes=2, timeout_s=0.2)");
  const auto make = [](Engine& engine) -> std::unique_ptr<NodeProgram> {
    return std::make_unique<ScriptedProgram>([&engine](int) -> bool {
      if (engine.rank() == 1) return false;
      std::vector<double> scalars(1);
      Request request = engine.all_reduce({Channel::schedule, 5, {}, scalars, {0, 1, 2}});
      request.wait();
      return false;
    });
  };
  try {
    backend->run(make);
    FAIL() << "expected a timeout";
  } catch (const RuntimeError& error) {
    EXPECT_THAT(error.what(), testing::AllOf(testing::HasSubstr("node 0"), testing::HasSubstr("step 5"),
                                             testing::HasSubstr("node 1")));
  }
}

TEST(ThreadsBackend, AcceptVeryLongTimeouts) {
  const auto make = [](Engine& engine) -> std::unique_ptr<NodeProgram> {
    return std::make_unique<ScriptedProgram>([&engine](int) -> bool {
      if (engine.rank() == 1) std::this_thread::sleep_for(std::chrono::milliseconds(20));
      std::vector<double> scalars(1);
      Request request = engine.all_reduce({Channel::schedule, 0, {}, scalars, {0, 1, 2}});
      request.wait();
      return false;
    });
  };
  for (const char* timeout_s : {"1e9", "1e10", "1e300"}) {
    EXPECT_NO_THROW(backends().make(fmt::format("threads(nodes=2, timeout_s={})", timeout_s))->run(make));
  }
}

}  // namespace
}  // namespace tacit::test::backend_laws
