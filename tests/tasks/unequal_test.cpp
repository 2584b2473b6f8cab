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
  const std::string task = "quadratic(dim=40, noise=0.3)", periodic = "schedule = \"every(4)\"\n";
  const std::string lossless_topk = "\"topk(density=1)\"";  // all-gathered, or averaged in slices
  for (const std::string& recipe : {std::string("gradients = \"dense\""), "gradients = " + lossless_topk,
                                    periodic, periodic + "global_codec = " + lossless_topk}) {
    const RunResult equal = run_case({recipe, task, "sim(nodes=6)"});
    for (const auto& [nodes, batches] : {std::pair{2, "[1, 5]"}, {3, "[3, 2]"}}) {
      const RunResult unequal = run_case(
          {recipe, fmt::format("unequal({}, {})", task, batches), fmt::format("sim(nodes={})", nodes)});
      EXPECT_THAT(unequal.parameters[0], Pointwise(FloatNear(1e-5F), equal.parameters[0]))
          << recipe << batches;
    }
  }
}

TEST(Unequal, OverlappedGradientsAreBitwiseIdentical) {
  if (!has_model_library()) GTEST_SKIP() << model_library();
  const std::string task = "fnn3(data=synthetic(size=6, samples=200, eval_samples=40), width=20, batch=8)";
  const RunCase config{"gradients = \"dense(bucket=0.001)\"", "unequal(" + task + ", [3, 1])", "sim(nodes=2)",
                       8};
  const RunResult expected = run_case(config), equal = run_case({config.recipe, task, "sim(nodes=4)", 8});
  EXPECT_THAT(expected.parameters[0], Pointwise(FloatNear(1e-5F), equal.parameters[0]));
  EXPECT_EQ(expected.summary.last.epoch, equal.summary.last.epoch);
  const tcp::test::Ranks ranks(2);
  EXPECT_THAT(ranks.run([&](Backend& backend) {
    EXPECT_EQ(run_case_on(backend, config).parameters[backend.first_rank()], expected.parameters[0]);
  }),
              testing::Each(""));
}

TEST(Unequal, BatchCountsFollowMembersAcrossChanges) {
  const auto work =
      tasks().make("unequal(quadratic, [4, 3, 2])")->shard_for_members(std::array{2, 3, 0}, Key(0));
  EXPECT_EQ((std::array{work->batches_per_step(0), work->batches_per_step(1), work->batches_per_step(2)}),
            (std::array{2, 1, 4}));
}

TEST(Unequal, RejectsFractionalBatchesAndRecurrentModels) {
  EXPECT_THAT([] { return tasks().make("unequal(mlp, [1.5])"); },
              ThrowsMessage<RuntimeError>(HasSubstr("[3, 2]")));
  if (!has_model_library()) return;
  EXPECT_THAT([] { return tasks().make("unequal(lstm)")->shard(2, Key(0)); },
              ThrowsMessage<RuntimeError>(HasSubstr("recurrent model")));
}

}  // namespace
}  // namespace tacit::test::unequal_test
