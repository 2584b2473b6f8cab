#include "data/partition.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <set>

namespace tacit::data::partition_laws {
namespace {

std::vector<std::uint8_t> labels(std::size_t count) {
  std::vector<std::uint8_t> all(count);
  for (std::size_t i = 0; i < count; ++i) all[i] = static_cast<std::uint8_t>(i % 10);
  return all;
}

class Partitions : public testing::TestWithParam<std::string> {
 protected:
  std::unique_ptr<Partition> partition = partitions().make(GetParam());
};

TEST_P(Partitions, ProduceDisjointBalancedShards) {
  for (const int nodes : {1, 3, 8, 16}) {
    const auto dealt = partition->deal(labels(1003), nodes, Key(1));
    std::vector<std::uint32_t> all;
    std::size_t least = 1003, most = 0;
    for (const Places& mine : dealt) {
      all.insert(all.end(), mine.begin(), mine.end());
      least = std::min(least, mine.size());
      most = std::max(most, mine.size());
    }
    std::sort(all.begin(), all.end());
    ASSERT_EQ(dealt.size(), static_cast<std::size_t>(nodes));
    ASSERT_EQ(all.size(), 1003U);
    EXPECT_EQ(std::adjacent_find(all.begin(), all.end()), all.end());
    EXPECT_LE(most - least, 2U) << nodes;
  }
}

TEST_P(Partitions, AreDeterminedByKey) {
  EXPECT_EQ(partition->deal(labels(100), 4, Key(1)), partition->deal(labels(100), 4, Key(1)));
  EXPECT_NE(partition->deal(labels(100), 4, Key(1)), partition->deal(labels(100), 4, Key(2)));
}

TEST_P(Partitions, ReportWhetherShardsAreIid) {
  const std::vector<std::uint8_t> all = labels(2000);
  std::size_t fewest = 10;
  for (const Places& mine : partition->deal(all, 10, Key(1))) {
    std::vector<std::size_t> counts(10);
    for (const std::uint32_t place : mine) ++counts[all[place]];
    const auto common = std::count_if(counts.begin(), counts.end(), [](std::size_t one) { return one >= 5; });
    fewest = std::min(fewest, static_cast<std::size_t>(common));
  }
  EXPECT_EQ(partition->alike(), fewest == 10);
}

INSTANTIATE_TEST_SUITE_P(Registry, Partitions, testing::ValuesIn(partitions().names()),
                         [](const auto& given) { return given.param; });

}  // namespace
}  // namespace tacit::data::partition_laws
