#include "runner/last_status.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <array>
#include <string>

namespace tacit::last_words_test {
namespace {

std::string formatted(std::size_t capacity = 200) {
  std::array<char, 200> line{};
  return {line.data(), format_last_status({line.data(), capacity})};
}

Status waiting() {
  Status status;
  status.activity = ProcessActivity::waiting;
  status.channel = Channel::gossip;
  status.peer = 12;
  status.phase = 1;
  status.step = 1234567;
  return status;
}

TEST(LastStatus, ReportsTheAwaitedPeerAndRound) {
  store_last_status(3, waiting());
  EXPECT_THAT(formatted(),
              testing::MatchesRegex("rank 3 was waiting for 0\\.[0-9] s for rank 12 at step 1234567 "
                                    "\\(gossip, phase 1\\)"));
}

TEST(LastStatus, ReportsTheComputeStep) {
  Status status;
  status.activity = ProcessActivity::computing;
  status.step = 17;
  store_last_status(0, status);
  EXPECT_THAT(formatted(), testing::MatchesRegex("rank 0 was computing for 0\\.[0-9] s at step 17"));
}

TEST(LastStatus, TruncatesToTheBuffer) {
  store_last_status(3, waiting());
  EXPECT_EQ(formatted(10), "rank 3 was");
  EXPECT_EQ(formatted(0), "");
}

}  // namespace
}  // namespace tacit::last_words_test
