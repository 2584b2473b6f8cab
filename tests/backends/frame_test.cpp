#include "backends/tcp/transport/frame.h"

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

Header serialize(const Frame& frame) {
  Header header;
  write_frame(frame, header);
  return header;
}

std::string to_hex(std::span<const std::byte> bytes) {
  std::string text;
  for (const std::byte b : bytes) text += fmt::format("{:02x}", std::to_integer<int>(b));
  return text;
}

TEST(Frame, MatchesTheDocumentedWireFormat) {
  EXPECT_EQ(to_hex(serialize(example())),
            "c17a0101030100000300000010000000f4010000000000000000040000000000"
            "1000040000000000aabbccdd"
            "8b5ee1f5");
}

TEST(Frame, RoundTrips) {
  Frame frame = example();
  frame.scalar_count = 65535;
  frame.step = -1;
  frame.total = ~std::uint64_t{0};
  const Frame read = read_frame(serialize(frame));
  EXPECT_EQ(read.kind, FrameKind::chunk);
  EXPECT_EQ(read.tag(), frame.tag());
  EXPECT_EQ(read.epoch, frame.epoch);
  EXPECT_EQ(read.offset, frame.offset);
  EXPECT_EQ(read.total, frame.total);
  EXPECT_EQ(read.length, frame.length);
  EXPECT_EQ(read.scalar_count, frame.scalar_count);
  EXPECT_EQ(read.checksum, frame.checksum);
}

TEST(Frame, RejectsAnyFlippedBit) {
  Header header = serialize(example());
  for (std::size_t bit = 0; bit < 8 * header_bytes; ++bit) {
    header[bit / 8] ^= std::byte(1U << (bit % 8));
    EXPECT_THROW(read_frame(header), RuntimeError) << bit;
    header[bit / 8] ^= std::byte(1U << (bit % 8));
  }
}

// Forwards frames to a receive queue and counts them.
class CountingSink final : public FrameSink {
 public:
  explicit CountingSink(ReceiveQueue& receive_queue) : receive_queue_(receive_queue) {}
  std::optional<Destination> match(const Frame& frame) override { return receive_queue_.match(frame); }
  void complete(const Frame& frame) override {
    receive_queue_.complete(frame);
    ++frames;
  }
  int frames = 0;

 private:
  ReceiveQueue& receive_queue_;
};

constexpr std::size_t chunk_size = 32768;

// Messages of the given sizes and their serialized bytes.
struct EncodedMessages {
  explicit EncodedMessages(const std::vector<std::size_t>& sizes) {
    SendQueue send_queue(chunk_size, 1);
    for (const std::size_t size : sizes) {
      payloads.emplace_back(size);
      for (std::size_t i = 0; i < size; ++i) payloads.back()[i] = std::byte(Key{size}.bits(i) & 0xFF);
      scalars.push_back({double(size), 2, 3});
    }
    for (std::size_t k = 0; k < sizes.size(); ++k) {
      send_queue.post({0, {Channel::gossip, 0, long(k)}, scalars[k], payloads[k], 0, payloads[k].size()}, 0,
                      chunk_size);
      frames += int(std::max<std::size_t>(1, (sizes[k] + chunk_size - 1) / chunk_size));
    }
    while (!send_queue.empty()) {
      send_queue.next_batch();
      send_queue.finalize_batch();
      for (const auto span : send_queue.unwritten()) bytes.insert(bytes.end(), span.begin(), span.end());
      send_queue.consume(send_queue.bytes());
      EXPECT_TRUE(send_queue.unwritten().empty());
    }
  }

  std::vector<Bytes> payloads;
  std::vector<std::vector<double>> scalars;
  Bytes bytes;
  int frames = 0;
};

// Feeds the reader at most `max_bytes` bytes at a time, like a socket.
ReaderNeeds feed(FrameReader& reader, FrameSink& sink, std::span<const std::byte> bytes,
                 std::size_t max_bytes) {
  ReaderNeeds needs = ReaderNeeds::bytes;
  while (!bytes.empty() && needs == ReaderNeeds::bytes) {
    const auto into = reader.next();
    const std::size_t count = std::min({max_bytes, into.size(), bytes.size()});
    std::memcpy(into.data(), bytes.data(), count);
    reader.filled(count);
    bytes = bytes.subspan(count);
    needs = reader.advance(sink);
  }
  return needs;
}

TEST(FrameReader, IsIndependentOfReadBoundaries) {
  const EncodedMessages encoded({0, 1, 100, 20000, chunk_size, 5, chunk_size + 1, 3 * chunk_size + 77, 0, 8});
  for (const std::size_t max_bytes :
       {1UL, 7UL, 47UL, 48UL, 1000UL, 16384UL, 100000UL, encoded.bytes.size()}) {
    ReceiveQueue receive_queue(chunk_size);
    std::vector<Bytes> received;
    std::vector<std::vector<double>> received_scalars(encoded.scalars.size(), std::vector<double>(3));
    for (const Bytes& payload : encoded.payloads) received.emplace_back(payload.size());
    for (std::size_t k = 0; k < received.size(); ++k) {
      receive_queue.expect({1, {Channel::gossip, 0, long(k)}, received_scalars[k], received[k]});
    }
    CountingSink sink(receive_queue);
    FrameReader reader;
    EXPECT_EQ(feed(reader, sink, encoded.bytes, max_bytes), ReaderNeeds::bytes);
    EXPECT_EQ(sink.frames, encoded.frames) << max_bytes;
    EXPECT_TRUE(receive_queue.empty());
    EXPECT_EQ(received, encoded.payloads) << max_bytes;
    EXPECT_EQ(received_scalars, encoded.scalars) << max_bytes;
  }
}

TEST(FrameReader, WaitsForAMissingReceiveAndResumes) {
  const EncodedMessages encoded({10, 20});
  ReceiveQueue receive_queue(chunk_size);
  Bytes first(10), second(20);
  std::vector<double> scalars(3);
  receive_queue.expect({1, {Channel::gossip, 0, 0}, scalars, first});
  CountingSink sink(receive_queue);
  FrameReader reader;
  EXPECT_EQ(feed(reader, sink, encoded.bytes, encoded.bytes.size()), ReaderNeeds::receive);
  EXPECT_EQ(reader.frame().step, 1);
  EXPECT_EQ(reader.advance(sink), ReaderNeeds::receive);
  receive_queue.expect({1, {Channel::gossip, 0, 1}, scalars, second});
  EXPECT_EQ(reader.advance(sink), ReaderNeeds::bytes);
  EXPECT_EQ(second, encoded.payloads[1]);
}

TEST(SendQueue, StripesChunksAcrossStreams) {
  const Bytes payload(5 * chunk_size);
  SendQueue send_queue(chunk_size, 1);
  send_queue.post({0, {Channel::gossip, 0, 1}, {}, payload, 0, payload.size()}, chunk_size, 2 * chunk_size);
  std::vector<std::size_t> offsets;
  while (!send_queue.empty()) {
    send_queue.next_batch();
    for (const Frame& frame : send_queue.frames()) offsets.push_back(frame.offset);
  }
  EXPECT_THAT(offsets, testing::ElementsAre(chunk_size, 3 * chunk_size));
}

TEST(SendQueue, BatchesQueuedMessages) {
  const Bytes payload(100);
  SendQueue send_queue(chunk_size, 1);
  for (long step = 0; step < 10; ++step)
    send_queue.post({0, {Channel::gossip, 0, step}, {}, payload, 0, 100}, 0, chunk_size);
  send_queue.next_batch();
  EXPECT_EQ(send_queue.frames().size(), 10U);
  EXPECT_TRUE(send_queue.empty());
}

}  // namespace
}  // namespace tacit::tcp::frame_test
