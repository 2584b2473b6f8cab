// Checks the tables of the Gossip-PGA paper against independently computed values.
#include "planner/theory.h"

#include <gtest/gtest.h>

#include <cmath>
#include <numbers>

namespace tacit::theory::theory_test {
namespace {

// Reference formula from Tables 2 and 3, not code under test: the steps until the term common to all methods
// dominates the bound. Uses the non-IID case if `heterogeneity` is positive.
double transient_steps(Algorithm algorithm, const Setting& setting) {
  const double n = std::pow(setting.nodes, 3), beta = std::pow(setting.beta, 4), gap = 1 - setting.beta;
  const bool iid = setting.heterogeneity == 0;
  switch (algorithm) {
    case Algorithm::parallel: return 0;
    case Algorithm::gossip: return n * beta / std::pow(gap, iid ? 2 : 4);
    case Algorithm::local: return n * std::pow(setting.period, iid ? 2 : 4);
    case Algorithm::pga: {
      const double c = c_beta(setting.beta, setting.period), d = d_beta(setting.beta, setting.period);
      return n * beta * c * c * (iid ? 1 : d * d);
    }
  }
  return 0;
}

double ring(double nodes) {
  return (1 + 2 * std::cos(2 * std::numbers::pi / nodes)) / 3;
}

Setting on_ring(double nodes, double heterogeneity) {
  return {.nodes = nodes, .beta = ring(nodes), .period = 16, .noise = 1, .heterogeneity = heterogeneity};
}

void expect_near(double value, double expected) {
  EXPECT_NEAR(value / expected, 1, 0.06) << value << " for " << expected;  // expected values have two digits
}

TEST(Theory, CBetaAndDBetaGivePgaTransientStagesOnRings) {
  struct Row {
    double nodes, iid, non_iid;
  };
  for (const Row& row : {Row{20, 1.1e6, 2.9e8}, Row{50, 2.9e7, 7.4e9}, Row{100, 2.5e8, 6.4e10}}) {
    expect_near(transient_steps(Algorithm::pga, on_ring(row.nodes, 0)), row.iid);
    expect_near(transient_steps(Algorithm::pga, on_ring(row.nodes, 1)), row.non_iid);
  }
}

TEST(Theory, MatchesCBetaAndDBeta) {
  EXPECT_NEAR(c_beta(ring(20), 16), 12.62, 0.005);
  EXPECT_NEAR(c_beta(ring(50), 16), 15.38, 0.005);
  EXPECT_NEAR(c_beta(ring(100), 16), 15.84, 0.005);
  EXPECT_EQ(d_beta(ring(20), 16), 16);
  EXPECT_DOUBLE_EQ(d_beta(0.5, 16), 2);
  EXPECT_EQ(c_beta(1, 16), 16);  // no gossip, as in local SGD
}

// After its transient stage, a method converges as fast as parallel SGD. The bounds preserve the paper's
// ranking.
TEST(Theory, BoundsApproachParallelSgdAfterTransientStage) {
  for (const double heterogeneity : {0.0, 1.0}) {
    const Setting setting = on_ring(20, heterogeneity);
    for (const Algorithm algorithm : {Algorithm::gossip, Algorithm::local, Algorithm::pga}) {
      const double late = 1e4 * transient_steps(algorithm, setting);
      EXPECT_NEAR(
          convergence_bound(algorithm, setting, late) / convergence_bound(Algorithm::parallel, setting, late),
          1, 0.5);
      EXPECT_GT(convergence_bound(algorithm, setting, late / 1e8),
                2 * convergence_bound(Algorithm::parallel, setting, late / 1e8));
    }
    EXPECT_LT(convergence_bound(Algorithm::pga, setting, 1e6),
              convergence_bound(Algorithm::gossip, setting, 1e6));
    EXPECT_LT(convergence_bound(Algorithm::pga, setting, 1e6),
              convergence_bound(Algorithm::local, setting, 1e6));
  }
}

TEST(Theory, DerivesTransientStageFromBounds) {
  for (const double heterogeneity : {0.0, 1.0}) {
    const Setting setting = on_ring(50, heterogeneity);
    for (const Algorithm algorithm : {Algorithm::gossip, Algorithm::local, Algorithm::pga}) {
      const double ratio =
          transient_steps_from_bound(algorithm, setting) / transient_steps(algorithm, setting);
      EXPECT_GT(ratio, 0.9);
      EXPECT_LT(ratio, 65);  // the bound has two terms and the table one, hence 2^6
    }
  }
  EXPECT_LT(transient_steps_from_bound(Algorithm::local, {.nodes = 8, .period = 16, .noise = 10}),
            transient_steps_from_bound(Algorithm::local, {.nodes = 8, .period = 16, .noise = 1}));
}

// Table 5: on a grid, whose spectral gap shrinks as 1/n, the transient time grows as n^7 for gossip and as
// n^5 or n^5.5 for Gossip-PGA.
TEST(Theory, TransientTimesGrowAsInTable5) {
  const auto time = [](Algorithm algorithm, double nodes, const MessageCosts& costs) {
    const Setting setting{
        .nodes = nodes, .beta = 1 - 1 / nodes, .period = std::sqrt(nodes), .noise = 1, .heterogeneity = 1};
    return transient_steps(algorithm, setting) * comm_s(algorithm, setting, costs);
  };
  const auto power = [&](Algorithm algorithm, const MessageCosts& costs) {
    return std::log2(time(algorithm, 2e6, costs) / time(algorithm, 1e6, costs));
  };
  EXPECT_NEAR(power(Algorithm::gossip, {0, 1, 1, 5}), 7, 0.01);
  EXPECT_NEAR(power(Algorithm::gossip, {1, 0, 1, 5}), 7, 0.01);
  EXPECT_NEAR(power(Algorithm::pga, {0, 1, 1, 5}), 5, 0.01);
  EXPECT_NEAR(power(Algorithm::pga, {1, 0, 1, 5}), 5.5, 0.01);
}

}  // namespace
}  // namespace tacit::theory::theory_test
