#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <asio/write.hpp>
#include <chrono>

#include "base/error.h"
#include "math/crc32c.h"
#include "wire_job.h"
#include "world/tcp/frame.h"

namespace tacit::tcp::tcp_wire_faults_test {
namespace {

using test::drawn;
using test::WireJob;
using testing::HasSubstr;
using Bytes = std::vector<std::byte>;
using Doubles = std::vector<double>;

constexpr Tag due{Channel::gossip, 0, 5};
constexpr std::size_t piece = Settings{}.piece;
constexpr std::uint32_t play = 7;

Settings settings() {
  Settings result;
  result.epoch = play;
  return result;
}

// Returns the error message that wait() throws.
std::string thrown(test::Rank& rank) {
  const auto begin = std::chrono::steady_clock::now();
  try {
    if (rank.wait()) return "no error";
    return "timeout";
  } catch (const Error& error) {
    EXPECT_LT(std::chrono::steady_clock::now() - begin, std::chrono::seconds(10));
    return error.what();
  }
}

// A real transport on rank 0 and a rank 1 whose bytes the test controls.
class RawPeer : public testing::Test {
 protected:
  RawPeer() {
    auto both = test::connected(job_[0].loop().context(), io_);
    socket_ = std::move(both.second);
    job_[0].adopt(1, 0, plain(std::move(both.first)));
  }

  void expect(std::size_t bytes, std::size_t numbers = 0) {
    body_.assign(bytes, std::byte{0});
    head_.assign(numbers, 0);
    job_[0].receive({1, due, head_, body_});
  }
  static Frame frame(std::size_t total, std::size_t offset = 0) {
    Frame result(due);
    result.epoch = play;
    result.offset = offset;
    result.total = total;
    result.length = static_cast<std::uint32_t>(std::min(piece, total - offset));
    return result;
  }
  // Serializes the frame with a zero payload and a matching checksum.
  static Bytes packed(Frame frame) {
    Bytes all(header_bytes + frame.head * sizeof(double) + frame.length);
    if (frame.checksum == 0) frame.checksum = crc32c(std::span(all).subspan(header_bytes));
    write(frame, std::span(all).first<header_bytes>());
    return all;
  }
  void say(const Bytes& bytes) { asio::write(socket_, asio::buffer(bytes.data(), bytes.size())); }
  void hang_up(bool reset) {
    if (reset) socket_.set_option(asio::socket_base::linger(true, 0));
    socket_.close();
  }

  WireJob job_{2, settings()};
  asio::io_context io_;
  test::Socket socket_{io_};
  Bytes body_;
  Doubles head_;
};

TEST_F(RawPeer, AcceptsAValidFrame) {
  expect(100, 2);
  Frame good = frame(100);
  good.head = 2;
  say(packed(good));
  EXPECT_TRUE(job_[0].wait());
}

struct Wrong {
  std::string name;
  std::function<void(Frame&)> change;
  std::string said;
};
void PrintTo(const Wrong& wrong, std::ostream* out) {
  *out << wrong.name;
}

class InvalidFrame : public RawPeer, public testing::WithParamInterface<Wrong> {};

TEST_P(InvalidFrame, FailsTheJobAndNamesThePeer) {
  expect(100, 2);
  Frame wrong = frame(100);
  wrong.head = 2;
  GetParam().change(wrong);
  say(packed(wrong));
  EXPECT_THAT(thrown(job_[0]), testing::AllOf(HasSubstr("rank 1: it sent "), HasSubstr(GetParam().said)));
  EXPECT_EQ(body_, Bytes(100));
}

INSTANTIATE_TEST_SUITE_P(
    AllFields, InvalidFrame,
    testing::Values(
        Wrong{"Epoch", [](Frame& f) { f.epoch = 6; }, "gossip at step 5 from epoch 6, but the current epoch is 7"},
        Wrong{"Kind", [](Frame& f) { f.kind = Kind{3}; }, "a frame of kind 3"},
        Wrong{"Channel", [](Frame& f) { f.channel = Channel{13}; },
              "a frame for channel 13, but there are only 13"},
        Wrong{"Phase", [](Frame& f) { f.phase = 2; }, "a frame of phase 2"},
        Wrong{"EarlierStep", [](Frame& f) { f.step = 4; }, "gossip at step 4, expected gossip at step 5"},
        Wrong{"LaterStep", [](Frame& f) { f.step = 6; }, "gossip at step 6, expected gossip at step 5"},
        Wrong{"Longer", [](Frame& f) { f.total = f.length = 101; },
              "gossip at step 5 with 101 bytes, expected 100"},
        Wrong{"Shorter", [](Frame& f) { f.total = f.length = 99; }, "with 99 bytes, expected 100"},
        Wrong{"Enormous", [](Frame& f) { f.total = std::uint64_t{1} << 63; }, "with 9223372036854775808 bytes"},
        Wrong{"WrongChunkLength", [](Frame& f) { f.length = 40; },
              "40 bytes at byte 0 of gossip at step 5, which has 100"},
        Wrong{"OffsetOutOfRange", [](Frame& f) { f.offset = piece, f.head = 0; }, "100 bytes at byte 262144 of"},
        Wrong{"UnalignedOffset", [](Frame& f) { f.offset = 64, f.head = 0, f.length = 36; },
              "36 bytes at byte 64 of"},
        Wrong{"ScalarCount", [](Frame& f) { f.head = 3; },
              "with 3 scalars before the chunk at byte 0, expected 2"},
        Wrong{"Checksum", [](Frame& f) { f.checksum = 1; }, "gossip at step 5, corrupted: the checksum"}),
    [](const auto& one) { return one.param.name; });

TEST_F(RawPeer, RejectsADuplicateChunk) {
  expect(3 * piece);
  say(packed(frame(3 * piece)));
  say(packed(frame(3 * piece)));
  EXPECT_THAT(thrown(job_[0]), HasSubstr("rank 1: it sent the chunk at byte 0 of gossip at step 5 twice"));
}

TEST_F(RawPeer, RejectsInconsistentMessageSize) {
  body_.resize(3 * piece);
  job_[0].receive({1, due, {}, body_, false});
  say(packed(frame(3 * piece)));
  say(packed(frame(2 * piece, piece)));
  EXPECT_THAT(thrown(job_[0]), HasSubstr("with 524288 bytes, but an earlier chunk declared 786432"));
}

TEST_F(RawPeer, RejectsADuplicateMessage) {
  expect(10);
  say(packed(frame(10)));
  EXPECT_TRUE(job_[0].wait());
  job_[0].receive({1, {Channel::average, 0, 1}, {}, body_});
  say(packed(frame(10)));
  EXPECT_THAT(thrown(job_[0]), HasSubstr("rank 1: it sent gossip at step 5, which was already received"));
}

TEST_F(RawPeer, RejectsAWrongMagicNumber) {
  expect(100);
  say(Bytes(header_bytes, std::byte{'x'}));
  EXPECT_THAT(thrown(job_[0]), HasSubstr("rank 1: it sent an invalid frame"));
}

TEST_F(RawPeer, RejectsADifferentVersion) {
  Bytes other = packed(frame(100));
  other[2] = std::byte{9};
  expect(100), say(other);
  EXPECT_THAT(thrown(job_[0]), HasSubstr("a frame of version 9, expected version 1"));
}

TEST_F(RawPeer, ReportsAResetWithTheBytesReceived) {
  expect(2 * piece);
  say(packed(frame(2 * piece)));
  Bytes cut = packed(frame(2 * piece, piece));
  cut.resize(header_bytes + 1000);
  say(cut);
  std::this_thread::sleep_for(std::chrono::milliseconds(50));
  hang_up(true);
  EXPECT_THAT(thrown(job_[0]),
              testing::AllOf(HasSubstr("rank 1: its connection was lost (Connection reset by peer)"),
                             HasSubstr("gossip at step 5: received 263144 of 524288 bytes")));
}

TEST_F(RawPeer, ReportsACloseWithoutBye) {
  expect(100);
  hang_up(false);
  EXPECT_THAT(thrown(job_[0]), HasSubstr("rank 1: its connection was lost (End of file)"));
}

TEST_F(RawPeer, AllowsACloseAfterBye) {
  Frame bye;
  bye.kind = Kind::bye;
  bye.epoch = play;
  expect(10);
  Bytes last = packed(frame(10));
  const Bytes after = packed(bye);
  last.insert(last.end(), after.begin(), after.end());
  say(last);
  hang_up(false);
  EXPECT_TRUE(job_[0].wait());
  std::this_thread::sleep_for(std::chrono::milliseconds(50));
  EXPECT_EQ(job_.failure(), std::nullopt);
}

TEST_F(RawPeer, IgnoresAResetAfterThisRankHasFinished) {
  job_[0].wire().close();
  hang_up(true);
  std::this_thread::sleep_for(std::chrono::milliseconds(50));
  EXPECT_EQ(job_.failure(), std::nullopt);
}

TEST_F(RawPeer, DoesNotWriteToBuffersAfterDetaching) {
  for (const std::size_t cut : {std::size_t{10}, piece / 2}) {
    WireJob job(2, settings());
    auto both = test::connected(job[0].loop().context(), io_);
    job[0].adopt(1, 0, plain(std::move(both.first)));
    Bytes body(piece);
    job[0].receive({1, due, {}, body});
    Bytes full(header_bytes + piece, std::byte{1});
    write(frame(piece), std::span(full).first<header_bytes>());
    asio::write(both.second, asio::buffer(full.data(), header_bytes + cut));
    std::this_thread::sleep_for(std::chrono::milliseconds(20));
    job[0].wire().attach(nullptr);
    const Bytes before = body;
    asio::write(both.second, asio::buffer(full.data() + header_bytes + cut, piece - cut));
    std::this_thread::sleep_for(std::chrono::milliseconds(20));
    EXPECT_EQ(body, before) << cut;
  }
}

TEST_F(RawPeer, RejectsADuplicateStream) {
  auto both = test::connected(job_[0].loop().context(), io_);
  job_[0].adopt(1, 0, plain(std::move(both.first)));
  expect(1);
  EXPECT_THAT(thrown(job_[0]), HasSubstr("rank 1: it opened stream 0"));
}

// A stream that flips one bit of the data written to it.
class Flipping final : public Stream {
 public:
  Flipping(std::unique_ptr<Stream> inner, std::size_t bit) : inner_(std::move(inner)), bit_(bit) {}
  void read_some(std::span<std::byte> into, Done done) override { inner_->read_some(into, std::move(done)); }
  void write_some(std::span<const std::span<const std::byte>> pieces, Done done) override {
    copy_.clear();
    for (const auto one : pieces) copy_.insert(copy_.end(), one.begin(), one.end());
    if (bit_ / 8 - written_ < copy_.size()) copy_[bit_ / 8 - written_] ^= std::byte(1U << (bit_ % 8));
    const std::span<const std::byte> whole = copy_;
    inner_->write_some(std::span(&whole, 1), [this, done](const std::error_code& error, std::size_t bytes) {
      written_ += bytes;
      done(error, bytes);
    });
  }
  void stop() override { inner_->stop(); }

 private:
  std::unique_ptr<Stream> inner_;
  const std::size_t bit_;
  std::size_t written_ = 0;
  Bytes copy_;
};

TEST(TcpTransportFaults, DetectsAFlippedBitAnywhereAndNamesTheSender) {
  const Bytes given = drawn(2 * piece, 1);
  const Doubles head = {1, 2};
  for (const std::size_t byte : {0UL, 3UL, 5UL, 8UL, 12UL, 20UL, 30UL, 42UL, 47UL, 50UL, 63UL, 64UL, 1000UL,
                                 piece, piece + 70, piece + 120, 2 * piece + 100}) {
    WireJob job(2, settings());
    job.wrap = [byte](std::unique_ptr<Stream> stream) {
      return std::make_unique<Flipping>(std::move(stream), 8 * byte + byte % 8);
    };
    Bytes taken(given.size());
    Doubles heard(2);
    job[0].receive({1, due, heard, taken});
    job[1].send(0, due, given, head);
    EXPECT_THAT(thrown(job[0]), HasSubstr("rank 1: it sent ")) << byte;
  }
}

TEST(TcpTransportFaults, FailureWakesWaiters) {
  WireJob job(2);
  Bytes body(10);
  job[0].receive({1, due, {}, body});
  std::thread other([&] {
    std::this_thread::sleep_for(std::chrono::milliseconds(50));
    job.fail(1, "is lost");
  });
  EXPECT_EQ(thrown(job[0]), "rank 1: is lost");
  EXPECT_EQ(thrown(job[0]), "rank 1: is lost");
  other.join();
}

}  // namespace
}  // namespace tacit::tcp::tcp_wire_faults_test
