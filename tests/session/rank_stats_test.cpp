#include <gtest/gtest.h>

#include <algorithm>

#include "runner/table.h"
#include "session/measurement.h"

namespace tacit::spent_test {
namespace {

Traffic sent(double waited_s, double gossip) {
  Traffic traffic;
  traffic.waited_s = waited_s;
  traffic.bytes_by_kind = {0, gossip, 0};
  return traffic;
}

TEST(RankStatsCollection, ReportsPerNodeStatsSinceLastRecord) {
  StatsCollector first(0, 2), second(1, 2);
  std::vector<double> scalars(first.scalars()), others(first.scalars());
  second.write(sent(1, 100), others);
  std::fill(others.begin(), others.end(), 0);
  first.add_compute_time(2);
  first.add_step_time(0.002);
  second.add_mixing_time(3);
  second.add_step_time(50);
  first.write(sent(4, 10), scalars);
  second.write(sent(5, 150), others);
  for (std::size_t k = 0; k < scalars.size(); ++k) scalars[k] += others[k];
  const RankStats stats = first.read(7, scalars);
  EXPECT_EQ(stats.step, 7);
  EXPECT_EQ(stats.num_steps(), 2);
  EXPECT_EQ(stats.step_histogram.back(), 1);
  EXPECT_EQ(stats.total_step_s, 50.002);
  ASSERT_EQ(stats.nodes.size(), 2U);
  EXPECT_EQ(stats.nodes[0].compute_s, 2);
  EXPECT_EQ(stats.nodes[0].wait_s, 4);
  EXPECT_EQ(stats.nodes[1].mixing_s, 3);
  EXPECT_EQ(stats.nodes[1].wait_s, 4);
  EXPECT_EQ(stats.nodes[1].bytes[1], 50);
}

TEST(RankStatsCollection, OmitsPerNodeStatsForLargeJobs) {
  StatsCollector ledger(400, 1000);
  std::vector<double> scalars(ledger.scalars());
  ledger.write(sent(1, 1), scalars);
  EXPECT_TRUE(ledger.read(1, scalars).nodes.empty());
  EXPECT_LT(scalars.size(), 20U);
}

TEST(Sparkline, ScalesWithValues) {
  EXPECT_EQ(sparkline(std::vector<double>{100, 10, 1}, 3), "█▄▁");
  EXPECT_EQ(sparkline(std::vector<double>{5, 5}, 4), "▁▁▁▁");
  EXPECT_EQ(sparkline({}, 3), "   ");
}

}  // namespace
}  // namespace tacit::spent_test
