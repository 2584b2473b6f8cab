// Gradients that leave while others are computed.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <limits>

#include "runner/run.h"
#include "tcp_ranks.h"

namespace tacit::early_test {
namespace {

using testing::Each;

constexpr std::size_t part = 50;  // numbers that are told of at once

// Tells of its gradient from the end on, and has one that is not finite.
class Telling final : public Work {
 public:
  explicit Telling(const Work& work) : work_(work) {}

  double gradient(const Place& at, ConstVec x, Vec gradient, const Workspace& workspace) const override {
    const double loss = work_.gradient(at, x, gradient, workspace);
    if (at.node == 1 && at.step == 7) gradient[930] = std::numeric_limits<float>::infinity();
    for (std::size_t first = gradient.size(); first > 0 && workspace.complete != nullptr;) {
      first -= part;
      (*workspace.complete)(first);
      ++told_;
    }
    return loss;
  }
  Score score(ConstVec x, int which, int parts, const Workspace& workspace) const override {
    return work_.score(x, which, parts, workspace);
  }
  ConstVec optimum() const override { return work_.optimum(); }
  [[nodiscard]] long told() const { return told_; }

 private:
  const Work& work_;
  mutable long told_ = 0;
};

struct Played {
  Sample last;
  long told;
};

Played play(World& world, const std::string& gradients) {
  const auto task = tasks().make("quadratic(dim=1000, noise=0.3)");
  const auto work = task->on(world.nodes(), Key(3));
  const Telling telling(*work);
  const Method method = make_method(recipe_with({{"gradients", gradients}, {"inner", "sgd(rate=0.2)"}}));
  tacit::Run run(method, *task, telling, world);
  run.options.steps = 20;
  const Sample last = run.train(std::span<Sink* const>(), StopFlag()).last;
  return {last, telling.told()};
}

TEST(EarlyGradients, EndInTheSameBitsAsThoseThatLeaveTogether) {
  for (const std::string gradients :
       {"dense(bucket=0.0008)", "bf16(bucket=0.0008)", "dense(bucket=0.0011)"}) {
    const auto together = worlds().make("sim(nodes=3)");
    const Played expected = play(*together, gradients);
    EXPECT_EQ(expected.told, 0);
    EXPECT_EQ(expected.last.dropped, 3) << "all skip what one of them cannot say";
    const tcp::test::Ranks ranks(3);
    EXPECT_THAT(ranks.run([&](World& world) {
      const Played played = play(world, gradients);
      EXPECT_EQ(played.told, 20 * 1000 / part);
      EXPECT_EQ(played.last.error, expected.last.error) << gradients;
      EXPECT_EQ(played.last.loss, expected.last.loss);
      EXPECT_EQ(played.last.dropped, 3);
    }),
                Each(""));
  }
}

}  // namespace
}  // namespace tacit::early_test
