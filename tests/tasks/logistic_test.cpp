#include <gtest/gtest.h>

#include <cmath>
#include <string>

#include "tasks/task.h"

namespace tacit::logistic_test {
namespace {

constexpr std::size_t dim = 10;

// Statistics of the problem in section 5.1 of the Gossip-PGA paper, over all nodes' samples.
struct Statistics {
  double start = 0;          // f(0)
  double minimum = 0;        // f at the minimum
  double square = 0;         // |x|^2 at the minimum
  double gradient_norm = 0;  // |grad f| at the minimum
  double heterogeneity = 0;  // b^2: mean |grad f_i|^2 at the minimum
  double noise = 0;          // sigma^2: mean squared distance of a batch's gradient from its node's
};

double squared(const std::vector<double>& v) {
  double sum = 0;
  for (const double value : v) sum += value * value;
  return sum;
}

std::vector<double> mean_gradient(const ShardedTask& work, int nodes, int node, Statistics& stats) {
  constexpr long steps = 4000;
  std::vector<double> mean(dim);
  std::vector<float> g(dim);
  std::vector<std::byte> memory(1024);
  double squares = 0;
  for (long step = 0; step < steps; ++step) {
    const Key key = Key(0).at(static_cast<std::uint64_t>(node)).at(static_cast<std::uint64_t>(step));
    work.gradient({node, nodes, step, key}, work.optimum(), g, {memory});
    for (std::size_t j = 0; j < dim; ++j) {
      mean[j] += static_cast<double>(g[j]) / steps;
      squares += static_cast<double>(g[j]) * g[j] / steps;
    }
  }
  const double noise = squares - squared(mean);
  stats.noise += noise / nodes;
  // The sample mean of the gradients has a squared error of noise / steps.
  stats.heterogeneity += (squared(mean) - noise / steps) / nodes;
  return mean;
}

Statistics statistics_of(const std::string& spec, int nodes) {
  const auto work = tasks().make(spec)->shard(nodes, Key(0));
  const std::vector<float> zero(dim);
  const Score start = work->evaluate(zero, 0, 1, {});
  const Score minimum = work->evaluate(work->optimum(), 0, 1, {});
  Statistics stats;
  stats.start = start.loss / start.count;
  stats.minimum = minimum.loss / minimum.count;
  for (const float value : work->optimum()) stats.square += static_cast<double>(value) * value;
  std::vector<double> total(dim);
  for (int node = 0; node < nodes; ++node) {
    const std::vector<double> own = mean_gradient(*work, nodes, node, stats);
    for (std::size_t j = 0; j < dim; ++j) total[j] += own[j] / nodes;
  }
  stats.gradient_norm = std::sqrt(squared(total));
  return stats;
}

TEST(Logistic, HasExpectedStatisticsForNonIidData) {
  const Statistics stats = statistics_of("logistic", 20);
  EXPECT_NEAR(stats.start, 0.69315, 1e-5);
  EXPECT_NEAR(stats.minimum, 0.6904, 0.012);
  EXPECT_GT(stats.square, 0.0005);
  EXPECT_LT(stats.square, 0.015);
  EXPECT_NEAR(stats.heterogeneity, 1.20, 0.1);
  EXPECT_NEAR(stats.noise, 23.6, 0.7);
}

TEST(Logistic, HasExpectedStatisticsForIidData) {
  const Statistics stats = statistics_of("logistic(iid=true)", 20);
  EXPECT_NEAR(stats.start, 0.69315, 1e-5);
  EXPECT_NEAR(stats.minimum, 0.348, 0.004);
  EXPECT_NEAR(stats.square, 0.99, 0.03);
  EXPECT_LT(std::abs(stats.heterogeneity), 0.01);
  EXPECT_NEAR(stats.noise, 10.2, 0.4);
}

// Perturbs each coordinate of the reported optimum in both directions and evaluates the full loss.
TEST(Logistic, FindsTheMinimumOfEveryTrial) {
  for (const char* spec : {"logistic(samples=300, trials=3, dim=4)", "logistic(samples=40000, dim=4)"}) {
    const auto task = tasks().make(spec);
    const auto work = task->shard(2, Key(3));
    ASSERT_EQ(work->optimum().size(), task->layout().size());
    const std::vector<float> best(work->optimum().begin(), work->optimum().end());
    const double minimum = work->evaluate(best, 0, 1, {}).loss;
    const double count = work->evaluate(best, 0, 1, {}).count;
    for (std::size_t j = 0; j < best.size(); ++j) {
      std::vector<float> up = best;
      std::vector<float> down = best;
      up[j] += 0.01F;
      down[j] -= 0.01F;
      const double rise = work->evaluate(up, 0, 1, {}).loss - minimum;
      const double fall = work->evaluate(down, 0, 1, {}).loss - minimum;
      EXPECT_GT(rise, 0);
      EXPECT_GT(fall, 0);
      // The parabola through the three points has its minimum at the middle one.
      EXPECT_NEAR(0.01 * (fall - rise) / (2 * (fall + rise)), 0, 2e-4) << spec << " at " << j;
      EXPECT_LT(rise / count, 1e-3);
    }
  }
}

TEST(Logistic, TrialsAreIndependent) {
  const auto task = tasks().make("logistic(trials=3, samples=50)");
  EXPECT_EQ(task->repetitions(), 3);
  ASSERT_EQ(task->layout().tensors.size(), 3U);
  EXPECT_EQ(task->layout().tensors[2].name, "w2");
  EXPECT_EQ(task->layout().tensors[2].offset, 2 * dim);
  const auto work = task->shard(2, Key(0));
  std::vector<float> x(3 * dim);
  std::vector<float> before(3 * dim);
  std::vector<float> after(3 * dim);
  std::vector<std::byte> memory(task->scratch_bytes());
  work->gradient({0, 2, 0, Key(4)}, x, before, {memory});
  x[dim] = 1;
  work->gradient({0, 2, 0, Key(4)}, x, after, {memory});
  for (std::size_t j = 0; j < 3 * dim; ++j) {
    if (j / dim == 1) continue;
    EXPECT_EQ(before[j], after[j]) << "trial " << j / dim << " must not depend on trial 1";
  }
  EXPECT_NE(before[0], before[dim]);
}

TEST(Logistic, HasNoOptimumForSeparableData) {
  EXPECT_TRUE(tasks().make("logistic(samples=3)")->shard(1, Key(0))->optimum().empty());
}

TEST(Logistic, RejectsDatasetLargerThanMemory) {
  const auto task = tasks().make("logistic(samples=1000000000, trials=1000)");
  try {
    (void)task->shard(100, Key(0));
    FAIL() << "6 petabytes were accepted";
  } catch (const RuntimeError& error) {
    EXPECT_NE(std::string(error.what()).find("reduce trials or samples"), std::string::npos) << error.what();
  }
}

}  // namespace
}  // namespace tacit::logistic_test
