#include <gtest/gtest.h>

#include <cmath>

#include "played.h"

namespace tacit::gossip_aga_test {
namespace {

study::Choices small(const std::string& part) {
  return {.nodes = {4}, .trials = 1, .steps = 200, .part = part};
}

TEST(GossipAga, AveragesLessWithLargerExponent) {
  Played far("aga", small("far"));
  far.play();
  EXPECT_LT(far.number("averaged[AGA] / averaged[PGA, every 4]"), 1);
  EXPECT_LT(far.number("averaged[AGA, exponent 0.5] / averaged[AGA]"), 1);
  EXPECT_LT(far.number("averaged[AGA, exponent 1] / averaged[AGA, exponent 0.5]"), 1);
  EXPECT_GT(far.number("peak(period)[AGA, base previous] / peak(period)[AGA]"), 2);
}

TEST(GossipAga, IsComparedWithConstantPeriodOfEqualAverageCount) {
  Played far("aga", small("far"));
  far.play();
  for (const std::string method : {"AGA", "AGA, exponent 0.5", "AGA, exponent 1"}) {
    EXPECT_NEAR(far.number("(averaged / averaged[reference])[" + method + "]"), 1, 0.15) << method;
  }
}

TEST(GossipAga, StaysNearInitialPeriodWhenLossIsFlat) {
  Played logistic("aga", small("logistic"));
  logistic.play();
  EXPECT_LE(logistic.number("peak(period)[AGA]"), 6);
  EXPECT_TRUE(std::isnan(logistic.number("averaged[reference]")));
  EXPECT_EQ(logistic.panel().rows.back().name, "gossip");
  EXPECT_EQ(logistic.number("averaged[gossip]"), 0);
}

TEST(GossipAga, EveryPartHasClaims) {
  for (const study::Choices& choices : {small("all"), study::Choices{}}) {
    Played aga("aga", choices);
    EXPECT_EQ(aga.panels().size(), 4U);
    for (const study::Panel& panel : aga.panels()) EXPECT_FALSE(claims_of(panel).empty());
  }
}

// Evaluates a formula on two rows with the given final losses, one per seed.
double over_seeds(const std::string& formula, const std::vector<double>& ones,
                  const std::vector<double>& others) {
  Played table("aga", small("logistic"));
  for (const std::vector<double>& losses : {ones, others}) {
    study::Row row;
    for (const double loss : losses) {
      Sample sample;
      sample.loss = loss;
      row.runs.push_back({.samples = {sample}});
    }
    table.panel().rows.push_back(row);
  }
  return table.number(formula);
}

TEST(ExcessLoss, IsMeanOverSeedsOfRelativeLoss) {
  EXPECT_NEAR(over_seeds("mean(loss / loss[AGA] - 1)", {1.1, 2.6}, {1, 2}), 0.2, 1e-12);
  EXPECT_NEAR(over_seeds("stddev(loss / loss[AGA] - 1) / sqrt(2)", {1.1, 2.6}, {1, 2}), 0.1, 1e-12);
}

TEST(ExcessLoss, HasNoStandardErrorForOneSeed) {
  EXPECT_DOUBLE_EQ(over_seeds("mean(loss / loss[AGA] - 1)", {1}, {2}), -0.5);
  EXPECT_TRUE(std::isnan(over_seeds("stddev(loss / loss[AGA] - 1)", {1}, {2})));
}

}  // namespace
}  // namespace tacit::gossip_aga_test
