#include <gtest/gtest.h>

#include <algorithm>
#include <set>

#include "data/clusters.h"
#include "tasks/task.h"

namespace tacit::mlp_test {
namespace {

TEST(Clusters, IidFractionControlsClassDistribution) {
  const data::Clusters clusters;
  const auto classes = [&](double iid_fraction) {
    const auto shard = sample_clusters(clusters, Key(1), Key(2), {4000, 3, 16, iid_fraction});
    std::vector<double> fraction(10);
    for (const int label : shard.labels) fraction[static_cast<std::size_t>(label)] += 1.0 / 4000;
    return fraction;
  };
  for (const double fraction : classes(1)) EXPECT_NEAR(fraction, 0.1, 0.03);
  // Node 3 of 16 covers the range [1.875, 2.5) of the ten classes.
  EXPECT_NEAR(classes(0)[1], 0.2, 0.03);
  EXPECT_NEAR(classes(0)[2], 0.8, 0.03);
  EXPECT_NEAR(classes(0.5)[2], 0.45, 0.03);
}

TEST(Clusters, CoversAllClassesForAnyNodeCount) {
  const data::Clusters clusters;
  for (const int nodes : {1, 3, 10, 16, 64}) {
    std::set<int> seen;
    for (int node = 0; node < nodes; ++node) {
      const auto shard = sample_clusters(clusters, Key(1), Key(2).at(static_cast<std::uint64_t>(node)),
                                         {200, node, nodes, 0});
      seen.insert(shard.labels.begin(), shard.labels.end());
    }
    EXPECT_EQ(seen.size(), 10U) << nodes << " nodes";
  }
}

double accuracy_after(const std::string& spec, int nodes, long steps) {
  const auto task = tasks().make(spec);
  const auto work = task->shard(nodes, Key(1));
  std::vector<std::byte> memory(task->scratch_bytes());
  std::vector<float> x(task->layout().size());
  std::vector<float> g(x.size());
  std::vector<float> mean(x.size());
  task->initialize(Key(1), x);
  for (long step = 0; step < steps; ++step) {
    std::fill(mean.begin(), mean.end(), 0.0F);
    for (int node = 0; node < nodes; ++node) {
      work->gradient({node, nodes, step, Key(1)}, x, g, {memory});
      for (std::size_t j = 0; j < x.size(); ++j) mean[j] += g[j] / static_cast<float>(nodes);
    }
    for (std::size_t j = 0; j < x.size(); ++j) x[j] -= 0.2F * mean[j];
  }
  const Score score = work->evaluate(x, 0, 1, {memory});
  return score.correct / score.count;
}

TEST(Mlp, LearnsIidAndNonIidData) {
  EXPECT_GT(accuracy_after("mlp", 8, 400), 0.88);
  EXPECT_GT(accuracy_after("mlp(iid_fraction=0)", 8, 400), 0.85);
}

TEST(Mlp, NeedsEnoughHiddenUnits) {
  // Two hidden units can barely separate ten classes.
  EXPECT_LT(accuracy_after("mlp(hidden=2)", 4, 400), 0.7);
}

TEST(Mlp, DecaysWeightsButNotBiases) {
  const Layout layout = tasks().make("mlp")->layout();
  ASSERT_EQ(layout.tensors.size(), 6U);
  for (const TensorInfo& part : layout.tensors) EXPECT_EQ(part.decay, part.name.front() == 'w') << part.name;
  EXPECT_EQ(layout.tensors[0].rows, 32U);
  EXPECT_EQ(layout.tensors[0].cols, 64U);
}

TEST(Mlp, RoundsUpStepsPerEpoch) {
  EXPECT_EQ(tasks().make("mlp(samples=33)")->shard(2, Key(0))->steps_per_epoch(), 2);
}

}  // namespace
}  // namespace tacit::mlp_test
