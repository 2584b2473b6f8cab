// Every recipe must give bitwise identical results on every backend.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>

#include "base/error.h"
#include "harness.h"
#include "same.h"

namespace tacit::test::world_laws {
namespace {

// A task with matrices, for codecs that depend on tensor shapes.
constexpr const char* with_matrices =
    "mlp(hidden=8, features=6, classes=3, samples=40, evaluated=40, batch=4)";

class EveryRecipe : public testing::TestWithParam<std::string> {};

TEST_P(EveryRecipe, IsBitwiseIdenticalAcrossBackends) {
  for (const int nodes : {1, 2, 5, 8}) {
    if (nodes % load_recipe(GetParam()).groups != 0) continue;
    Case given{shortened(GetParam()), "quadratic(dim=37, noise=0.3)", "", 40};
    if (nodes == 5) given.task = with_matrices;
    const auto on = [&](const std::string& world) {
      given.world = world;
      return play(given);
    };
    const Result sim = on(fmt::format("sim(nodes={})", nodes));
    const Result workers = on(fmt::format("sim(nodes={}, workers=2)", nodes));
    const Result threads = on(fmt::format("threads(nodes={})", nodes));
    SCOPED_TRACE(nodes);
    expect_same(sim, workers);
    expect_same(sim, threads);
    for (std::size_t k = 0; k < sim.samples.size(); ++k) {
      EXPECT_EQ(sim.samples[k].consensus, workers.samples[k].consensus);
    }
  }
}

TEST_P(EveryRecipe, EqualsPlainTrainingOnOneNode) {
  const Recipe recipe = load_recipe(GetParam());
  const Method method = make_method(recipe);
  if (recipe.groups > 1 || method.outer->buffers() > 0)
    GTEST_SKIP() << "an outer optimizer also affects a single node";
  for (const Codec* codec : {method.gradients.get(), method.codec.get(), method.global_codec.get()}) {
    if (codec->element_type() != Number::float32)
      GTEST_SKIP() << "a lossy codec also affects a single node";
  }
  const std::string task = "quadratic(dim=37, noise=0.3)";
  const Recipe plain = [&] {
    Recipe result;
    result.inner = recipe.inner;
    return result;
  }();
  const Result with = play({shortened(GetParam()), task, "sim(nodes=1)", 40});
  const Result without = play({print(plain), task, "sim(nodes=1)", 40});
  if (recipe.lag == 0 && recipe.momentum == "keep" && recipe.correct == "none") {
    EXPECT_EQ(bits(with), bits(without));
  } else {
    EXPECT_LT(relative_gap(with, without), 1e-5);
  }
}

INSTANTIATE_TEST_SUITE_P(Library, EveryRecipe, testing::ValuesIn(recipe_names()), [](const auto& given) {
  std::string name = given.param;
  for (char& c : name) c = c == '-' ? '_' : c;
  return name;
});

// A node program that runs a callback for each phase.
class Puppet final : public NodeProgram {
 public:
  explicit Puppet(std::function<bool(int)> play) : play_(std::move(play)) {}
  bool advance() override { return play_(phase_++); }

 private:
  std::function<bool(int)> play_;
  int phase_ = 0;
};

TEST(Sim, MissingMessageErrorNamesNodesAndRound) {
  const auto world = worlds().make("sim(nodes=3)");
  const auto make = [](Engine& engine) -> std::unique_ptr<NodeProgram> {
    auto request = std::make_shared<Request>();
    return std::make_unique<Puppet>([&engine, request](int phase) {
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
    world->run(make);
    FAIL() << "expected an error for the missing message";
  } catch (const Error& error) {
    EXPECT_THAT(error.what(), testing::AllOf(testing::HasSubstr("node 0"), testing::HasSubstr("step 17"),
                                             testing::HasSubstr("node 2"), testing::HasSubstr("gossip")));
  }
}

// A node without a peer in one round must not run ahead of its peers in the next.
TEST(Matcha, IsBitwiseIdenticalAcrossBackendsWithIdleNodes) {
  for (const std::string recipe : {"topology = \"matcha(budget=0.3)\"",
                                   "topology = \"matcha(base=star, budget=0.3)\"\nschedule = \"every(7)\"",
                                   "topology = \"matcha(base=star, budget=0.3)\"\nlag = 2"}) {
    const auto in = [&](const std::string& world) {
      return bits(play({recipe, "quadratic(dim=12)", world, 40}));
    };
    EXPECT_EQ(in("sim(nodes=9)"), in("threads(nodes=9)")) << recipe;
    EXPECT_EQ(in("sim(nodes=9)"), in("sim(nodes=9, workers=2)")) << recipe;
  }
}

// A fast pair must not reuse the message from which a slow node is still reading the global mean.
TEST(Threads, KeepGroupAndGlobalMeansSeparate) {
  std::vector<long> wrong(12);
  const auto make = [&](Engine& engine) -> std::unique_ptr<NodeProgram> {
    return std::make_unique<Puppet>([&](int step) {
      const bool all = step % 5 == 0;
      const Group group = all ? Group{0, 1, 12} : Group{engine.rank() / 2 * 2, 1, 2};
      std::vector<double> scalars(all ? 200000 : 1, 1.0);
      Request request = engine.mean({all ? Channel::gradients : Channel::group, step, {}, scalars, group});
      request.finish();
      const bool right = std::count(scalars.begin(), scalars.end(), group.count) == std::ssize(scalars);
      wrong[static_cast<std::size_t>(engine.rank())] += right ? 0 : 1;
      return step < 20;
    });
  };
  worlds().make("threads(nodes=12, timeout_s=20)")->run(make);
  EXPECT_EQ(wrong, std::vector<long>(12));
}

TEST(Threads, AllStopAndReportFailedNode) {
  const auto world = worlds().make("threads(nodes=3)");
  const auto make = [](Engine& engine) -> std::unique_ptr<NodeProgram> {
    return std::make_unique<Puppet>([&engine](int) -> bool {
      if (engine.rank() == 1) fail("node 1: the disk is full");
      std::vector<double> scalars(1);
      Request request = engine.mean({Channel::agreement, 0, {}, scalars, {0, 1, 3}});
      request.wait();
      return false;
    });
  };
  try {
    world->run(make);
    FAIL() << "expected the failure to propagate";
  } catch (const Error& error) {
    EXPECT_THAT(error.what(), testing::HasSubstr("node 1: the disk is full"));
  }
}

TEST(Threads, TimeoutErrorNamesMissingNode) {
  const auto world = worlds().make("threads(nodes=2, timeout_s=0.2)");
  const auto make = [](Engine& engine) -> std::unique_ptr<NodeProgram> {
    return std::make_unique<Puppet>([&engine](int) -> bool {
      if (engine.rank() == 1) return false;
      std::vector<double> scalars(1);
      Request request = engine.mean({Channel::agreement, 5, {}, scalars, {0, 1, 2}});
      request.wait();
      return false;
    });
  };
  try {
    world->run(make);
    FAIL() << "expected a timeout";
  } catch (const Error& error) {
    EXPECT_THAT(error.what(), testing::AllOf(testing::HasSubstr("node 0"), testing::HasSubstr("step 5"),
                                             testing::HasSubstr("node 1")));
  }
}

TEST(Threads, AcceptVeryLongTimeouts) {
  const auto make = [](Engine& engine) -> std::unique_ptr<NodeProgram> {
    return std::make_unique<Puppet>([&engine](int) -> bool {
      if (engine.rank() == 1) std::this_thread::sleep_for(std::chrono::milliseconds(20));
      std::vector<double> scalars(1);
      Request request = engine.mean({Channel::agreement, 0, {}, scalars, {0, 1, 2}});
      request.wait();
      return false;
    });
  };
  for (const char* timeout_s : {"1e9", "1e10", "1e300"}) {
    EXPECT_NO_THROW(worlds().make(fmt::format("threads(nodes=2, timeout_s={})", timeout_s))->run(make));
  }
}

}  // namespace
}  // namespace tacit::test::world_laws
