// Tests nodes that process different numbers of batches per step.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "harness.h"
#include "tcp_ranks.h"

namespace tacit::test::unequal_test {
namespace {

using testing::FloatNear;
using testing::HasSubstr;
using testing::Pointwise;
using testing::ThrowsMessage;

TEST(Unequal, MatchesOneEqualNodePerBatch) {
  const std::string task = "quadratic(dim=40, noise=0.3)", often = "schedule = \"every(4)\"\n";
  const std::string all_of_it = "\"topk(density=1)\"";  // all-gathered, or averaged in slices
  for (const std::string& recipe : {std::string("gradients = \"dense\""), "gradients = " + all_of_it, often,
                                    often + "global_codec = " + all_of_it}) {
    const Result equal = play({recipe, task, "sim(nodes=6)"});
    for (const auto& [nodes, batches] : {std::pair{2, "[1, 5]"}, {3, "[3, 2]"}}) {
      const Result unequal =
          play({recipe, fmt::format("unequal({}, {})", task, batches), fmt::format("sim(nodes={})", nodes)});
      EXPECT_THAT(unequal.parameters[0], Pointwise(FloatNear(1e-5F), equal.parameters[0]))
          << recipe << batches;
    }
  }
}

TEST(Unequal, OverlappedGradientsAreBitwiseIdentical) {
  if (!has_networks()) GTEST_SKIP() << network_library();
  const std::string task = "fnn3(data=synthetic(size=6, samples=200, eval_samples=40), width=20, batch=8)";
  const Case given{"gradients = \"dense(bucket=0.001)\"", "unequal(" + task + ", [3, 1])", "sim(nodes=2)", 8};
  const Result expected = play(given), equal = play({given.recipe, task, "sim(nodes=4)", 8});
  EXPECT_THAT(expected.parameters[0], Pointwise(FloatNear(1e-5F), equal.parameters[0]));
  EXPECT_EQ(expected.summary.last.epoch, equal.summary.last.epoch);
  const tcp::test::Ranks ranks(2);
  EXPECT_THAT(ranks.run([&](World& world) {
    EXPECT_EQ(play_in(world, given).parameters[world.first()], expected.parameters[0]);
  }),
              testing::Each(""));
}

TEST(Unequal, BatchCountsFollowMembersAcrossChanges) {
  const auto work = tasks().make("unequal(quadratic, [4, 3, 2])")->on_members(std::array{2, 3, 0}, Key(0));
  EXPECT_EQ((std::array{work->batches(0), work->batches(1), work->batches(2)}), (std::array{2, 1, 4}));
}

TEST(Unequal, RejectsFractionalBatchesAndRecurrentModels) {
  EXPECT_THAT([] { return tasks().make("unequal(mlp, [1.5])"); }, ThrowsMessage<Error>(HasSubstr("[3, 2]")));
  if (!has_networks()) return;
  EXPECT_THAT([] { return tasks().make("unequal(lstm)")->on(2, Key(0)); },
              ThrowsMessage<Error>(HasSubstr("recurrent model")));
}

}  // namespace
}  // namespace tacit::test::unequal_test
