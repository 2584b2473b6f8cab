#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <asio/write.hpp>
#include <chrono>

#include "backends/tcp/transport/frame.h"
#include "base/error.h"
#include "kernels/crc32c.h"
#include "transport_job.h"

namespace tacit::tcp::tcp_wire_faults_test {
namespace {

using test::random_bytes;
using test::TransportJob;
using testing::HasSubstr;
using Bytes = std::vector<std::byte>;
using Doubles = std::vector<double>;

constexpr Tag expected_tag{Channel::gossip, 0, 5};
constexpr std::size_t chunk_size = TransportOptions{}.chunk_size;
constexpr std::uint32_t epoch = 7;

TransportOptions settings() {
  TransportOptions result;
  result.epoch = epoch;
  return result;
}

// Returns the error message that wait() throws.
std::string wait_error(test::Rank& rank) {
  const auto begin = std::chrono::steady_clock::now();
  try {
    if (rank.wait()) return "no error";
    return "timeout";
  } catch (const RuntimeError& error) {
    EXPECT_LT(std::chrono::steady_clock::now() - begin, std::chrono::seconds(10));
    return error.what();
  }
}

// A real transport on rank 0 and a rank 1 whose bytes the test controls.
class RawPeer : public testing::Test {
 protected:
  RawPeer() {
    auto both = test::socket_pair(job_[0].loop().context(), io_);
    socket_ = std::move(both.second);
    job_[0].adopt(1, 0, make_plain_stream(std::move(both.first)));
  }

  void expect(std::size_t bytes, std::size_t scalar_count = 0) {
    payload_.assign(bytes, std::byte{0});
    scalars_.assign(scalar_count, 0);
    job_[0].receive({1, expected_tag, scalars_, payload_});
  }
  static Frame frame(std::size_t total, std::size_t offset = 0) {
    Frame result(expected_tag);
    result.epoch = epoch;
    result.offset = offset;
    result.total = total;
    result.length = static_cast<std::uint32_t>(std::min(chunk_size, total - offset));
    return result;
  }
  // Serializes the frame with a zero payload and a matching checksum.
  static Bytes packed(Frame frame) {
    Bytes all(header_bytes + frame.scalar_count * sizeof(double) + frame.length);
    if (frame.checksum == 0) frame.checksum = crc32c(std::span(all).subspan(header_bytes));
    write_frame(frame, std::span(all).first<header_bytes>());
    return all;
  }
  void send(const Bytes& bytes) { asio::write(socket_, asio::buffer(bytes.data(), bytes.size())); }
  void hang_up(bool reset) {
    if (reset) socket_.set_option(asio::socket_base::linger(true, 0));
    socket_.close();
  }

  TransportJob job_{2, settings()};
  asio::io_context io_;
  test::Socket socket_{io_};
  Bytes payload_;
  Doubles scalars_;
};

TEST_F(RawPeer, AcceptsAValidFrame) {
  expect(100, 2);
  Frame good = frame(100);
  good.scalar_count = 2;
  send(packed(good));
  EXPECT_TRUE(job_[0].wait());
}

struct Corruption {
  std::string name;
  std::function<void(Frame&)> change;
  std::string expected_error;
};
void PrintTo(const Corruption& corrupt, std::ostream* out) {
  *out << corrupt.name;
}

class InvalidFrame : public RawPeer, public testing::WithParamInterface<Corruption> {};

TEST_P(InvalidFrame, FailsTheJobAndNamesThePeer) {
  expect(100, 2);
  Frame corrupt = frame(100);
  corrupt.scalar_count = 2;
  GetParam().change(corrupt);
  send(packed(corrupt));
  EXPECT_THAT(wait_error(job_[0]),
              testing::AllOf(HasSubstr("rank 1: it sent "), HasSubstr(GetParam().expected_error)));
  EXPECT_EQ(payload_, Bytes(100));
}

INSTANTIATE_TEST_SUITE_P(
    AllFields, InvalidFrame,
    testing::Values(
        Corruption{"Epoch", [](Frame& f) { f.epoch = 6; },
                   "gossip at step 5 from epoch 6, but the current epoch is 7"},
        Corruption{"Kind", [](Frame& f) { f.kind = FrameKind{3}; }, "a frame of kind 3"},
        Corruption{"Channel", [](Frame& f) { f.channel = Channel{15}; },
                   "a frame for channel 15, but there are only 15"},
        Corruption{"Phase", [](Frame& f) { f.phase = 2; }, "a frame of phase 2"},
        Corruption{"EarlierStep", [](Frame& f) { f.step = 4; },
                   "gossip at step 4, expected gossip at step 5"},
        Corruption{"LaterStep", [](Frame& f) { f.step = 6; }, "gossip at step 6, expected gossip at step 5"},
        Corruption{"Longer", [](Frame& f) { f.total = f.length = 101; },
                   "gossip at step 5 with 101 bytes, expected 100"},
        Corruption{"Shorter", [](Frame& f) { f.total = f.length = 99; }, "with 99 bytes, expected 100"},
        Corruption{"Enormous", [](Frame& f) { f.total = std::uint64_t{1} << 63; },
                   "with 9223372036854775808 bytes"},
        Corruption{"WrongChunkLength", [](Frame& f) { f.length = 40; },
                   "40 bytes at byte 0 of gossip at step 5, which has 100"},
        Corruption{"OffsetOutOfRange", [](Frame& f) { f.offset = chunk_size, f.scalar_count = 0; },
                   "100 bytes at byte 262144 of"},
        Corruption{"UnalignedOffset", [](Frame& f) { f.offset = 64, f.scalar_count = 0, f.length = 36; },
                   "36 bytes at byte 64 of"},
        Corruption{"ScalarCount", [](Frame& f) { f.scalar_count = 3; },
                   "with 3 scalars before the chunk at byte 0, expected 2"},
        Corruption{"Checksum", [](Frame& f) { f.checksum = 1; },
                   "gossip at step 5, corrupted: the checksum"}),
    [](const auto& instance) { return instance.param.name; });

TEST_F(RawPeer, RejectsADuplicateChunk) {
  expect(3 * chunk_size);
  send(packed(frame(3 * chunk_size)));
  send(packed(frame(3 * chunk_size)));
  EXPECT_THAT(wait_error(job_[0]),
              HasSubstr("rank 1: it sent the chunk at byte 0 of gossip at step 5 twice"));
}

TEST_F(RawPeer, RejectsInconsistentMessageSize) {
  payload_.resize(3 * chunk_size);
  job_[0].receive({1, expected_tag, {}, payload_, false});
  send(packed(frame(3 * chunk_size)));
  send(packed(frame(2 * chunk_size, chunk_size)));
  EXPECT_THAT(wait_error(job_[0]), HasSubstr("with 524288 bytes, but an earlier chunk declared 786432"));
}

TEST_F(RawPeer, RejectsADuplicateMessage) {
  expect(10);
  send(packed(frame(10)));
  EXPECT_TRUE(job_[0].wait());
  job_[0].receive({1, {Channel::average, 0, 1}, {}, payload_});
  send(packed(frame(10)));
  EXPECT_THAT(wait_error(job_[0]), HasSubstr("rank 1: it sent gossip at step 5, which was already received"));
}

TEST_F(RawPeer, RejectsAWrongMagicNumber) {
  expect(100);
  send(Bytes(header_bytes, std::byte{'x'}));
  EXPECT_THAT(wait_error(job_[0]), HasSubstr("rank 1: it sent an invalid frame"));
}

TEST_F(RawPeer, RejectsADifferentVersion) {
  Bytes other = packed(frame(100));
  other[2] = std::byte{9};
  expect(100), send(other);
  EXPECT_THAT(wait_error(job_[0]), HasSubstr("a frame of version 9, expected version 1"));
}

TEST_F(RawPeer, ReportsAResetWithTheBytesReceived) {
  expect(2 * chunk_size);
  send(packed(frame(2 * chunk_size)));
  Bytes cut = packed(frame(2 * chunk_size, chunk_size));
  cut.resize(header_bytes + 1000);
  send(cut);
  std::this_thread::sleep_for(std::chrono::milliseconds(50));
  hang_up(true);
  EXPECT_THAT(wait_error(job_[0]),
              testing::AllOf(HasSubstr("rank 1: its connection was lost (Connection reset by peer)"),
                             HasSubstr("gossip at step 5: received 263144 of 524288 bytes")));
}

TEST_F(RawPeer, ReportsACloseWithoutBye) {
  expect(100);
  hang_up(false);
  EXPECT_THAT(wait_error(job_[0]), HasSubstr("rank 1: its connection was lost (End of file)"));
}

TEST_F(RawPeer, AllowsACloseAfterBye) {
  Frame bye;
  bye.kind = FrameKind::bye;
  bye.epoch = epoch;
  expect(10);
  Bytes last = packed(frame(10));
  const Bytes after = packed(bye);
  last.insert(last.end(), after.begin(), after.end());
  send(last);
  hang_up(false);
  EXPECT_TRUE(job_[0].wait());
  std::this_thread::sleep_for(std::chrono::milliseconds(50));
  EXPECT_EQ(job_.failure(), std::nullopt);
}

TEST_F(RawPeer, IgnoresAResetAfterThisRankHasFinished) {
  job_[0].transport().close();
  hang_up(true);
  std::this_thread::sleep_for(std::chrono::milliseconds(50));
  EXPECT_EQ(job_.failure(), std::nullopt);
}

TEST_F(RawPeer, DoesNotWriteToBuffersAfterDetaching) {
  for (const std::size_t cut : {std::size_t{10}, chunk_size / 2}) {
    TransportJob job(2, settings());
    auto both = test::socket_pair(job[0].loop().context(), io_);
    job[0].adopt(1, 0, make_plain_stream(std::move(both.first)));
    Bytes body(chunk_size);
    job[0].receive({1, expected_tag, {}, body});
    Bytes full(header_bytes + chunk_size, std::byte{1});
    write_frame(frame(chunk_size), std::span(full).first<header_bytes>());
    asio::write(both.second, asio::buffer(full.data(), header_bytes + cut));
    std::this_thread::sleep_for(std::chrono::milliseconds(20));
    job[0].transport().attach(nullptr);
    const Bytes before = body;
    asio::write(both.second, asio::buffer(full.data() + header_bytes + cut, chunk_size - cut));
    std::this_thread::sleep_for(std::chrono::milliseconds(20));
    EXPECT_EQ(body, before) << cut;
  }
}

TEST_F(RawPeer, RejectsADuplicateStream) {
  auto both = test::socket_pair(job_[0].loop().context(), io_);
  job_[0].adopt(1, 0, make_plain_stream(std::move(both.first)));
  expect(1);
  EXPECT_THAT(wait_error(job_[0]), HasSubstr("rank 1: it opened stream 0"));
}

// A stream that flips one bit of the data written to it.
class BitFlippingStream final : public Stream {
 public:
  BitFlippingStream(std::unique_ptr<Stream> inner, std::size_t bit) : inner_(std::move(inner)), bit_(bit) {}
  void read_some(std::span<std::byte> into, Callback done) override {
    inner_->read_some(into, std::move(done));
  }
  void write_some(std::span<const std::span<const std::byte>> buffers, Callback done) override {
    copy_.clear();
    for (const auto buffer : buffers) copy_.insert(copy_.end(), buffer.begin(), buffer.end());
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
  const Bytes sent = random_bytes(2 * chunk_size, 1);
  const Doubles scalars = {1, 2};
  for (const std::size_t byte : {0UL, 3UL, 5UL, 8UL, 12UL, 20UL, 30UL, 42UL, 47UL, 50UL, 63UL, 64UL, 1000UL,
                                 chunk_size, chunk_size + 70, chunk_size + 120, 2 * chunk_size + 100}) {
    TransportJob job(2, settings());
    job.wrap = [byte](std::unique_ptr<Stream> stream) {
      return std::make_unique<BitFlippingStream>(std::move(stream), 8 * byte + byte % 8);
    };
    Bytes received(sent.size());
    Doubles received_scalars(2);
    job[0].receive({1, expected_tag, received_scalars, received});
    job[1].send(0, expected_tag, sent, scalars);
    EXPECT_THAT(wait_error(job[0]), HasSubstr("rank 1: it sent ")) << byte;
  }
}

TEST(TcpTransportFaults, FailureWakesWaiters) {
  TransportJob job(2);
  Bytes body(10);
  job[0].receive({1, expected_tag, {}, body});
  std::thread other([&] {
    std::this_thread::sleep_for(std::chrono::milliseconds(50));
    job.fail(1, "is lost");
  });
  EXPECT_EQ(wait_error(job[0]), "rank 1: is lost");
  EXPECT_EQ(wait_error(job[0]), "rank 1: is lost");
  other.join();
}

}  // namespace
}  // namespace tacit::tcp::tcp_wire_faults_test
