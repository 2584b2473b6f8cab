#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "backends/identity.h"
#include "base/error.h"

namespace tacit::node_list_test {
namespace {

using testing::ElementsAre;

TEST(NodeList, PreservesLeadingZerosAndOrder) {
  EXPECT_THAT(expand_nodes("a[01-03,7],b"), ElementsAre("a01", "a02", "a03", "a7", "b"));
}

TEST(NodeList, ExpandsRangesAcrossDigitCounts) {
  EXPECT_THAT(expand_nodes("n[8-11]"), ElementsAre("n8", "n9", "n10", "n11"));
  EXPECT_THAT(expand_nodes("n[098-101]"), ElementsAre("n098", "n099", "n100", "n101"));
}

TEST(NodeList, ExpandsMultipleBracketsAndSuffixes) {
  EXPECT_THAT(expand_nodes("r[1-2]n[0,3].site"),
              ElementsAre("r1n0.site", "r1n3.site", "r2n0.site", "r2n3.site"));
}

TEST(NodeList, PreservesPlainNames) {
  EXPECT_THAT(expand_nodes("gpu-a-1"), ElementsAre("gpu-a-1"));
  EXPECT_THAT(expand_nodes("a,b"), ElementsAre("a", "b"));
}

TEST(NodeList, RejectsMalformedLists) {
  for (const char* malformed :
       {"", "a,", "a[", "a]", "a[]", "a[3-1]", "a[x]", "a[1-]", "a[-1]", "a[1-2", "a[1--2]", "a[[1-2]]",
        "a[0-2000000]", "a[0-9999]b[0-9999]", "a[99999999999]"}) {
    EXPECT_THROW(expand_nodes(malformed), RuntimeError) << malformed;
  }
}

TEST(NodeList, CountsTasksPerNode) {
  EXPECT_THAT(expand_counts("2(x3),1"), ElementsAre(2, 2, 2, 1));
  EXPECT_THAT(expand_counts("4"), ElementsAre(4));
  for (const char* malformed : {"", "x3", "2(x", "2(x3", "2(3)", "2(x9999999)"}) {
    EXPECT_THROW(expand_counts(malformed), RuntimeError) << malformed;
  }
}

}  // namespace
}  // namespace tacit::node_list_test
