#include "backends/status.h"

#include <gtest/gtest.h>

#include "runner/last_status.h"
#include "runner/table.h"

namespace tacit::status_test {
namespace {

const Member member{"b", "10.0.0.2", "eth0", 41};

Status make_status(ProcessActivity activity) {
  Status status;
  status.activity = activity;
  status.since = 100;
  status.now = 102.1;
  status.step = 17;
  return status;
}

TEST(Status, DescribesTheAwaitedPeerAndProgress) {
  Status status = make_status(ProcessActivity::waiting);
  status.channel = Channel::gossip;
  status.peer = 1;
  status.bytes = 512;
  status.expected = 4096;
  EXPECT_EQ(
      describe(3, member, status, 0.5),
      "rank 3 (host b, pid 41): waiting 2.1 s for rank 1 at step 17 (gossip, phase 0, 512 of 4096 bytes)");
}

TEST(Status, OmitsUnknownFields) {
  Status status = make_status(ProcessActivity::waiting);
  status.channel = Channel::average;
  status.phase = 1;
  status.step = -1;
  EXPECT_EQ(describe(0, member, status, 0), "rank 0 (host b, pid 41): waiting 2.1 s (average, phase 1)");
}

TEST(Status, DescribesOtherActivities) {
  EXPECT_EQ(describe(0, member, make_status(ProcessActivity::starting), 0),
            "rank 0 (host b, pid 41): starting for 2.1 s");
  EXPECT_EQ(describe(0, member, make_status(ProcessActivity::computing), 0),
            "rank 0 (host b, pid 41): computing for 2.1 s at step 17");
  EXPECT_EQ(describe(0, member, make_status(ProcessActivity::finishing), 0),
            "rank 0 (host b, pid 41): finishing for 2.1 s");
}

TEST(Status, ReportsMissingHeartbeatsUnlessExited) {
  EXPECT_EQ(describe(0, member, make_status(ProcessActivity::computing), 12.34),
            "rank 0 (host b, pid 41): computing for 2.1 s at step 17; no heartbeat for 12.3 s");
  EXPECT_EQ(describe(0, member, make_status(ProcessActivity::ended), 12), "rank 0 (host b, pid 41): exited");
}

TEST(Status, NamesActivities) {
  EXPECT_EQ(name_of(ProcessActivity::starting), "starting");
  EXPECT_EQ(name_of(ProcessActivity::ended), "ended");
}

TEST(Status, ListsTheMembersInColumns) {
  EXPECT_EQ(format_members({{"a", "10.0.0.1", "eth0", 1234}, {"longer", "10.0.0.22", "lo", 7}}),
            "rank  host    pid   address    interface\n"
            "0     a       1234  10.0.0.1   eth0\n"
            "1     longer  7     10.0.0.22  lo\n");
}

TEST(Status, OmitsEmptyColumns) {
  EXPECT_EQ(format_members({{"a", "", "", 12345}}),
            "rank  host  pid\n"
            "0     a     12345\n");
}

}  // namespace
}  // namespace tacit::status_test
