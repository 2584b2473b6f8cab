#include <gtest/gtest.h>

#include <algorithm>
#include <array>

#include "wire_job.h"
#include "world/tcp/stream.h"

namespace tacit::tcp::streams_test {
namespace {

using Bytes = std::vector<std::byte>;

// Both ends of a connection. The test runs the event loop itself.
class PlainStream : public testing::Test {
 protected:
  PlainStream() {
    auto both = test::connected(io_, io_);
    one_ = plain(std::move(both.first));
    other_ = plain(std::move(both.second));
  }

  // Runs all pending handlers.
  void turn() { io_.run_for(std::chrono::milliseconds(50)), io_.restart(); }
  static std::span<const std::byte> text(std::string_view letters) {
    return std::as_bytes(std::span(letters));
  }

  asio::io_context io_;
  std::unique_ptr<Stream> one_, other_;
  std::array<std::byte, 100> came_{};
};

TEST_F(PlainStream, NonblockingReadAndWriteTransferAvailableData) {
  EXPECT_EQ(other_->read_now(came_), 0U);
  const std::array pieces = {text("one"), text(""), text("two")};
  EXPECT_EQ(one_->write_now(pieces), 6U);
  EXPECT_EQ(other_->read_now(came_), 6U);
  EXPECT_TRUE(std::equal(came_.begin(), came_.begin() + 6, text("onetwo").begin()));
  EXPECT_EQ(other_->read_now(came_), 0U);
}

TEST_F(PlainStream, NonblockingWriteMayBePartial) {
  const Bytes much(std::size_t{64} << 20);
  const std::span<const std::byte> all = much;
  const std::size_t sent = one_->write_now(std::span(&all, 1));
  EXPECT_GT(sent, 0U);
  EXPECT_LT(sent, much.size());
}

TEST_F(PlainStream, ReadsAndWritesAsynchronously) {
  std::size_t read = 0, wrote = 0;
  other_->read_some(came_, [&](const std::error_code& error, std::size_t bytes) {
    EXPECT_FALSE(error);
    read = bytes;
  });
  turn();
  EXPECT_EQ(read, 0U);
  const std::array pieces = {text("a"), text("bc")};
  one_->write_some(pieces, [&](const std::error_code& error, std::size_t bytes) {
    EXPECT_FALSE(error);
    wrote = bytes;
  });
  turn();
  EXPECT_EQ(wrote, 3U);
  EXPECT_EQ(read, 3U);
}

TEST_F(PlainStream, ReportsAClosedPeer) {
  std::error_code end;
  other_->read_some(came_, [&](const std::error_code& error, std::size_t) { end = error; });
  one_.reset();
  turn();
  EXPECT_TRUE(end);
  EXPECT_EQ(other_->read_now(came_), 0U);
}

TEST_F(PlainStream, StopCancelsCallbacksButKeepsTheConnection) {
  bool told = false, ended = false;
  other_->read_some(came_, [&](const std::error_code&, std::size_t) { told = true; });
  other_->stop();
  const std::array pieces = {text("abc")};
  EXPECT_EQ(one_->write_now(pieces), 3U);
  one_->read_some(came_, [&](const std::error_code&, std::size_t) { ended = true; });
  turn();
  EXPECT_FALSE(told);
  EXPECT_FALSE(ended);
  EXPECT_EQ(came_[0], std::byte{0});
}

TEST_F(PlainStream, DestructionCancelsCallbacks) {
  bool told = false;
  other_->read_some(came_, [&](const std::error_code&, std::size_t) { told = true; });
  other_.reset();
  turn();
  EXPECT_FALSE(told);
}

}  // namespace
}  // namespace tacit::tcp::streams_test
