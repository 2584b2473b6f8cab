#include "world/tcp/frame.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <cstring>
#include <numeric>

#include "base/error.h"
#include "base/key.h"

namespace tacit::tcp::frame_test {
namespace {

using Bytes = std::vector<std::byte>;
using Header = std::array<std::byte, header_bytes>;

Frame example() {
  Frame frame({Channel::average, 1, 500});
  frame.epoch = 3;
  frame.offset = 0x40000;
  frame.total = 0x40010;
  frame.length = 16;
  frame.checksum = 0xDDCCBBAA;
  return frame;
}

Header written(const Frame& frame) {
  Header header;
  write(frame, header);
  return header;
}

std::string in_hexadecimal(std::span<const std::byte> bytes) {
  std::string text;
  for (const std::byte b : bytes) text += fmt::format("{:02x}", std::to_integer<int>(b));
  return text;
}

TEST(Frame, MatchesTheDocumentedWireFormat) {
  EXPECT_EQ(in_hexadecimal(written(example())),
            "c17a0101030100000300000010000000f4010000000000000000040000000000"
            "1000040000000000aabbccdd"
            "8b5ee1f5");
}

TEST(Frame, RoundTrips) {
  Frame frame = example();
  frame.head = 65535;
  frame.step = -1;
  frame.total = ~std::uint64_t{0};
  const Frame read = read_frame(written(frame));
  EXPECT_EQ(read.kind, Kind::piece);
  EXPECT_EQ(read.tag(), frame.tag());
  EXPECT_EQ(read.epoch, frame.epoch);
  EXPECT_EQ(read.offset, frame.offset);
  EXPECT_EQ(read.total, frame.total);
  EXPECT_EQ(read.length, frame.length);
  EXPECT_EQ(read.head, frame.head);
  EXPECT_EQ(read.checksum, frame.checksum);
}

TEST(Frame, RejectsAnyFlippedBit) {
  Header header = written(example());
  for (std::size_t bit = 0; bit < 8 * header_bytes; ++bit) {
    header[bit / 8] ^= std::byte(1U << (bit % 8));
    EXPECT_THROW(read_frame(header), Error) << bit;
    header[bit / 8] ^= std::byte(1U << (bit % 8));
  }
}

// Forwards frames to a receive queue and counts them.
class Counting final : public Receiver {
 public:
  explicit Counting(Inbox& inbox) : inbox_(inbox) {}
  std::optional<Landing> land(const Frame& frame) override { return inbox_.land(frame); }
  void landed(const Frame& frame) override {
    inbox_.landed(frame);
    ++frames;
  }
  int frames = 0;

 private:
  Inbox& inbox_;
};

constexpr std::size_t piece = 32768;

// Messages of the given sizes and their serialized bytes.
struct Talk {
  explicit Talk(const std::vector<std::size_t>& sizes) {
    Outbox outbox(piece, 1);
    for (const std::size_t size : sizes) {
      bodies.emplace_back(size);
      for (std::size_t i = 0; i < size; ++i) bodies.back()[i] = std::byte(Key{size}.bits(i) & 0xFF);
      heads.push_back({double(size), 2, 3});
    }
    for (std::size_t k = 0; k < sizes.size(); ++k) {
      outbox.post({0, {Channel::gossip, 0, long(k)}, heads[k], bodies[k], 0, bodies[k].size()}, 0, piece);
      frames += int(std::max<std::size_t>(1, (sizes[k] + piece - 1) / piece));
    }
    while (!outbox.empty()) {
      outbox.draw();
      outbox.seal();
      for (const auto span : outbox.left()) bytes.insert(bytes.end(), span.begin(), span.end());
      outbox.written(outbox.bytes());
      EXPECT_TRUE(outbox.left().empty());
    }
  }

  std::vector<Bytes> bodies;
  std::vector<std::vector<double>> heads;
  Bytes bytes;
  int frames = 0;
};

// Feeds the reader at most `max_bytes` bytes at a time, like a socket.
Wants feed(FrameReader& reader, Receiver& receiver, std::span<const std::byte> bytes, std::size_t most) {
  Wants wants = Wants::bytes;
  while (!bytes.empty() && wants == Wants::bytes) {
    const auto into = reader.next();
    const std::size_t count = std::min({most, into.size(), bytes.size()});
    std::memcpy(into.data(), bytes.data(), count);
    reader.filled(count);
    bytes = bytes.subspan(count);
    wants = reader.advance(receiver);
  }
  return wants;
}

TEST(FrameReader, IsIndependentOfReadBoundaries) {
  const Talk talk({0, 1, 100, 20000, piece, 5, piece + 1, 3 * piece + 77, 0, 8});
  for (const std::size_t most : {1UL, 7UL, 47UL, 48UL, 1000UL, 16384UL, 100000UL, talk.bytes.size()}) {
    Inbox inbox(piece);
    std::vector<Bytes> taken;
    std::vector<std::vector<double>> heard(talk.heads.size(), std::vector<double>(3));
    for (const Bytes& body : talk.bodies) taken.emplace_back(body.size());
    for (std::size_t k = 0; k < taken.size(); ++k) {
      inbox.expect({1, {Channel::gossip, 0, long(k)}, heard[k], taken[k]});
    }
    Counting receiver(inbox);
    FrameReader reader;
    EXPECT_EQ(feed(reader, receiver, talk.bytes, most), Wants::bytes);
    EXPECT_EQ(receiver.frames, talk.frames) << most;
    EXPECT_TRUE(inbox.empty());
    EXPECT_EQ(taken, talk.bodies) << most;
    EXPECT_EQ(heard, talk.heads) << most;
  }
}

TEST(FrameReader, WaitsForAMissingReceiveAndResumes) {
  const Talk talk({10, 20});
  Inbox inbox(piece);
  Bytes first(10), second(20);
  std::vector<double> head(3);
  inbox.expect({1, {Channel::gossip, 0, 0}, head, first});
  Counting receiver(inbox);
  FrameReader reader;
  EXPECT_EQ(feed(reader, receiver, talk.bytes, talk.bytes.size()), Wants::receive);
  EXPECT_EQ(reader.frame().step, 1);
  EXPECT_EQ(reader.advance(receiver), Wants::receive);
  inbox.expect({1, {Channel::gossip, 0, 1}, head, second});
  EXPECT_EQ(reader.advance(receiver), Wants::bytes);
  EXPECT_EQ(second, talk.bodies[1]);
}

TEST(SendQueue, StripesChunksAcrossStreams) {
  const Bytes body(5 * piece);
  Outbox outbox(piece, 1);
  outbox.post({0, {Channel::gossip, 0, 1}, {}, body, 0, body.size()}, piece, 2 * piece);
  std::vector<std::size_t> offsets;
  while (!outbox.empty()) {
    outbox.draw();
    for (const Frame& frame : outbox.frames()) offsets.push_back(frame.offset);
  }
  EXPECT_THAT(offsets, testing::ElementsAre(piece, 3 * piece));
}

TEST(SendQueue, BatchesQueuedMessages) {
  const Bytes body(100);
  Outbox outbox(piece, 1);
  for (long step = 0; step < 10; ++step)
    outbox.post({0, {Channel::gossip, 0, step}, {}, body, 0, 100}, 0, piece);
  outbox.draw();
  EXPECT_EQ(outbox.frames().size(), 10U);
  EXPECT_TRUE(outbox.empty());
}

}  // namespace
}  // namespace tacit::tcp::frame_test
