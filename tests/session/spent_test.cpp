#include <gtest/gtest.h>

#include <algorithm>

#include "session/measurement.h"
#include "runner/table.h"

namespace tacit::spent_test {
namespace {

Traffic sent(double waited_s, double gossip) {
  Traffic traffic;
  traffic.waited_s = waited_s;
  traffic.bytes_for = {0, gossip, 0};
  return traffic;
}

TEST(Ledger, SaysWhatEveryNodeSpentSinceTheLastTime) {
  Ledger first(0, 2), second(1, 2);
  std::vector<double> scalars(first.scalars()), others(first.scalars());
  second.write(sent(1, 100), others);
  std::fill(others.begin(), others.end(), 0);
  first.computed(2);
  first.step_took(0.002);
  second.mixed(3);
  second.step_took(50);
  first.write(sent(4, 10), scalars);
  second.write(sent(5, 150), others);
  for (std::size_t k = 0; k < scalars.size(); ++k) scalars[k] += others[k];
  const Spent spent = first.read(7, scalars);
  EXPECT_EQ(spent.step, 7);
  EXPECT_EQ(spent.steps_taken(), 2);
  EXPECT_EQ(spent.steps.back(), 1);
  EXPECT_EQ(spent.steps_s, 50.002);
  ASSERT_EQ(spent.nodes.size(), 2U);
  EXPECT_EQ(spent.nodes[0].computed_s, 2);
  EXPECT_EQ(spent.nodes[0].waited_s, 4);
  EXPECT_EQ(spent.nodes[1].mixed_s, 3);
  EXPECT_EQ(spent.nodes[1].waited_s, 4);
  EXPECT_EQ(spent.nodes[1].bytes[1], 50);
}

TEST(Ledger, ListsNoNodesWhereTheyAreMany) {
  Ledger ledger(400, 1000);
  std::vector<double> scalars(ledger.scalars());
  ledger.write(sent(1, 1), scalars);
  EXPECT_TRUE(ledger.read(1, scalars).nodes.empty());
  EXPECT_LT(scalars.size(), 20U);
}

TEST(Sparkline, FallsAsTheNumbersDo) {
  EXPECT_EQ(sparkline(std::vector<double>{100, 10, 1}, 3), "█▄▁");
  EXPECT_EQ(sparkline(std::vector<double>{5, 5}, 4), "▁▁▁▁");
  EXPECT_EQ(sparkline({}, 3), "   ");
}

}  // namespace
}  // namespace tacit::spent_test
