#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <array>
#include <string>

#include "world/status.h"

namespace tacit::last_words_test {
namespace {

std::string words(std::size_t room = 200) {
  std::array<char, 200> line{};
  return {line.data(), last_words({line.data(), room})};
}

Status waiting() {
  Status status;
  status.doing = Doing::waiting;
  status.channel = Channel::gossip;
  status.peer = 12;
  status.phase = 1;
  status.step = 1234567;
  return status;
}

TEST(LastStatus, ReportsTheAwaitedPeerAndRound) {
  remember(3, waiting());
  EXPECT_THAT(words(), testing::MatchesRegex("rank 3 was waiting for 0\\.[0-9] s for rank 12 at step 1234567 "
                                             "\\(gossip, phase 1\\)"));
}

TEST(LastStatus, ReportsTheComputeStep) {
  Status status;
  status.doing = Doing::computing;
  status.step = 17;
  remember(0, status);
  EXPECT_THAT(words(), testing::MatchesRegex("rank 0 was computing for 0\\.[0-9] s at step 17"));
}

TEST(LastStatus, TruncatesToTheBuffer) {
  remember(3, waiting());
  EXPECT_EQ(words(10), "rank 3 was");
  EXPECT_EQ(words(0), "");
}

}  // namespace
}  // namespace tacit::last_words_test
