#include <gtest/gtest.h>

#include <numeric>
#include <set>
#include <thread>

#include "dense_topology.h"

namespace tacit::push_test {
namespace {

TEST(Push, SendsToDegreePeersInEveryRound) {
  for (const int degree : {1, 3, 6}) {
    const auto graph = topologies().make(fmt::format("push(degree={}, seed=5)", degree))->build(7);
    EXPECT_EQ(graph->stochasticity(), Stochasticity::columns);
    EXPECT_EQ(graph->period(), 0);
    for (long round = 0; round < 50; ++round) {
      for (const Neighbors& row : rows_of(*graph, round, 7)) EXPECT_EQ(std::ssize(row.to), degree);
    }
  }
}

TEST(Push, ConservesSumsOfParametersAndWeights) {
  const auto graph = topologies().make("push(degree=2)")->build(9);
  std::vector<float> x{9, 1, 2, 3, 4, 5, 6, 7, 8};
  std::vector<float> mass(9, 1.0F);
  for (long round = 0; round < 100; ++round) {
    x = mixed(*graph, round, x);
    mass = mixed(*graph, round, mass);
  }
  EXPECT_NEAR(std::accumulate(x.begin(), x.end(), 0.0), 45, 1e-4);
  EXPECT_NEAR(std::accumulate(mass.begin(), mass.end(), 0.0), 9, 1e-5);
  for (std::size_t i = 0; i < x.size(); ++i) EXPECT_NEAR(x[i] / mass[i], 5, 1e-5);
}

TEST(Push, SamplesPeersUniformly) {
  const int nodes = 6;
  const auto graph = topologies().make("push(degree=2)")->build(nodes);
  Eigen::MatrixXd mean = Eigen::MatrixXd::Zero(nodes, nodes);
  const int rounds = 6000;
  for (long round = 0; round < rounds; ++round) mean += dense(*graph, round, nodes) / rounds;
  // A link is present with probability 2/5 and weight 1/3; four standard errors are 0.0084.
  for (int i = 0; i < nodes; ++i) {
    for (int j = 0; j < nodes; ++j) EXPECT_NEAR(mean(i, j), i == j ? 1.0 / 3 : 2.0 / 15, 0.0084);
  }
}

TEST(Push, DependsOnRoundAndSeed) {
  const auto graph = topologies().make("push")->build(8);
  const auto other = topologies().make("push(seed=1)")->build(8);
  EXPECT_NE(dense(*graph, 0, 8), dense(*graph, 1, 8));
  EXPECT_NE(dense(*graph, 0, 8), dense(*other, 0, 8));
}

TEST(Push, IsThreadSafeAcrossRounds) {
  const int nodes = 5;
  const auto graph = topologies().make("push")->build(nodes);
  const auto sequential = topologies().make("push")->build(nodes);
  std::vector<int> errors(static_cast<std::size_t>(nodes));
  std::vector<std::vector<Neighbors>> expected;
  for (long round = 0; round < 300; ++round) expected.push_back(rows_of(*sequential, round, nodes));
  {
    std::vector<std::jthread> threads;
    for (int node = 0; node < nodes; ++node) {
      threads.emplace_back([&, node] {
        Neighbors row;
        for (std::size_t round = 0; round < expected.size(); ++round) {
          graph->at(static_cast<long>(round), node, row);
          const Neighbors& reference = expected[round][static_cast<std::size_t>(node)];
          if (row.to != reference.to || row.from != reference.from) ++errors[static_cast<std::size_t>(node)];
        }
      });
    }
  }
  EXPECT_EQ(errors, std::vector<int>(static_cast<std::size_t>(nodes)));
}

TEST(Push, RejectsDegreeAboveNumberOfPeers) {
  EXPECT_EQ(topologies().make("push(degree=3)")->validate(3), "push: degree=3 needs at least 4 nodes, got 3");
}

}  // namespace
}  // namespace tacit::push_test
