// Fuzzes the frame reader with a stream from a faulty peer. The input selects the faults.
#include "backends/tcp/transport/frame.h"

#include <algorithm>
#include <cstring>
#include <memory>
#include <string>
#include <vector>

#include "fuzz.h"
#include "kernels/crc32c.h"

namespace tacit::tcp {
namespace {

using Bytes = std::vector<std::byte>;

constexpr std::size_t chunk = 32768;
constexpr std::uint64_t sizes[] = {0, 1, 100, chunk, chunk + 5, 3 * chunk, 70000, std::uint64_t{1} << 63};
constexpr std::uint64_t offsets[] = {0, chunk, 2 * chunk, 3 * chunk, 64, std::uint64_t{1} << 40, 0, chunk};
constexpr std::size_t steps = 7;

// Yields the input bytes, then zeros.
class Input {
 public:
  explicit Input(std::string_view text) : text_(text) {}
  [[nodiscard]] bool empty() const { return text_.empty(); }
  unsigned next() {
    if (text_.empty()) return 0;
    const auto byte = static_cast<unsigned char>(text_.front());
    text_.remove_prefix(1);
    return byte;
  }

 private:
  std::string_view text_;
};

// Returns the pattern whose prefix is the payload of every frame.
std::span<const std::byte> pattern() {
  static const Bytes bytes = [] {
    Bytes all(chunk + 3 * sizeof(double));
    for (std::size_t i = 0; i < all.size(); ++i) all[i] = std::byte(1 + i * 37 % 251);
    return all;
  }();
  return bytes;
}

enum Fault : unsigned { header_sum = 1, payload_sum = 2, raw = 4, length = 8 };

// Builds the peer's byte stream from the input.
Bytes build_stream(Input& input) {
  Bytes stream;
  for (int frames = 0; !input.empty() && frames < 16; ++frames) {
    const unsigned faults = input.next();
    std::byte header[header_bytes];
    if ((faults & raw) != 0) {
      for (std::byte& byte : header) byte = std::byte(input.next());
      stream.insert(stream.end(), header, header + header_bytes);
      continue;
    }
    Frame frame;
    const unsigned kind = input.next();
    frame.kind = static_cast<FrameKind>(1 + kind % 16 / 14);
    frame.epoch = kind / 16;
    frame.channel = static_cast<Channel>(input.next() % 10);
    frame.step = input.next() % (steps + 1);
    frame.phase = static_cast<std::uint8_t>(kind % 2);
    frame.offset = offsets[input.next() % std::size(offsets)];
    frame.total = sizes[input.next() % std::size(sizes)];
    frame.scalar_count = static_cast<std::uint16_t>(input.next() % 4);
    const std::uint64_t rest = frame.total > frame.offset ? frame.total - frame.offset : 0;
    frame.length = static_cast<std::uint32_t>((faults & length) != 0 ? 16 * input.next()
                                                                     : std::min<std::uint64_t>(chunk, rest));
    const auto payload = pattern().first(frame.scalar_count * sizeof(double) + frame.length);
    frame.checksum = crc32c(payload) + ((faults & payload_sum) != 0 ? 1 : 0);
    write_frame(frame, header);
    if ((faults & header_sum) != 0) header[input.next() % header_bytes] ^= std::byte{1};
    stream.insert(stream.end(), header, header + header_bytes);
    stream.insert(stream.end(), payload.begin(), payload.end());
  }
  return stream;
}

// A receiver that expects messages on two channels, alternating between exact and maximum sizes.
class Node final : public FrameSink {
 public:
  Node() : inbox_(chunk) {
    for (const Channel channel : {Channel::gradients, Channel::group}) {
      for (int phase = 0; phase < 2; ++phase) {
        for (std::size_t step = 0; step < steps; ++step) expect({channel, phase, static_cast<long>(step)});
      }
    }
  }
  std::optional<Destination> match(const Frame& frame) override {
    if (frame.epoch != 0) fail("wrong epoch");
    const auto landing = inbox_.match(frame);
    if (!landing) return landing;
    landing_ = *landing;
    std::memset(landing_.chunk.data(), 0, landing_.chunk.size());
    return landing;
  }
  void complete(const Frame& frame) override {
    inbox_.complete(frame);
    ++frames;
    bytes += landing_.scalars.size() + landing_.chunk.size();
    fuzz_check(
        std::memcmp(landing_.chunk.data(), pattern().data() + landing_.scalars.size(), frame.length) == 0,
        "a chunk is stored at its offset");
  }

  int frames = 0;
  std::size_t bytes = 0;
  std::string end;  // why reading stopped

 private:
  void expect(const Tag& tag) {
    // Allocated once for speed, and with exact sizes so that the sanitizer detects any overrun.
    static std::unique_ptr<std::byte[]> bodies[steps];
    static std::vector<double> heads[] = {{}, {0}};
    const auto size = static_cast<std::size_t>(sizes[tag.step]);
    auto& body = bodies[tag.step];
    if (!body) body.reset(new std::byte[size]);
    inbox_.expect(
        {1, tag, heads[static_cast<std::size_t>(tag.channel)], {body.get(), size}, tag.step % 2 == 0});
  }

  ReceiveQueue inbox_;
  Destination landing_;
};

void feed(Node& node, std::span<const std::byte> stream, std::size_t max_read) {
  FrameReader reader;
  ReaderNeeds wants = ReaderNeeds::bytes;
  const std::size_t all = stream.size();
  try {
    while (!stream.empty() && wants == ReaderNeeds::bytes) {
      const auto into = reader.next();
      fuzz_check(!into.empty(), "the reader has buffer space");
      const std::size_t count = std::min({max_read, into.size(), stream.size()});
      std::memcpy(into.data(), stream.data(), count);
      reader.filled(count);
      stream = stream.subspan(count);
      wants = reader.advance(node);
    }
    node.end = wants == ReaderNeeds::bytes ? "more" : wants == ReaderNeeds::receive ? "a receive" : "bye";
  } catch (const RuntimeError& error) {
    node.end = error.what();
    fuzz_check(!node.end.empty(), "an error has a message");
  }
  fuzz_check(node.bytes + static_cast<std::size_t>(node.frames) * header_bytes <= all,
             "no more bytes are delivered than were sent");
}

}  // namespace
}  // namespace tacit::tcp

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  return fuzz(data, size, [](std::string_view text) {
    using namespace tacit::tcp;
    Input input(text);
    const std::size_t max_read = 1 + input.next() * input.next();
    const Bytes stream = build_stream(input);
    Node whole, split;
    feed(whole, stream, stream.size());
    feed(split, stream, std::max<std::size_t>(max_read, stream.size() / 4096));
    fuzz_check(whole.frames == split.frames, "the frames do not depend on how the stream is split");
    fuzz_check(whole.end == split.end, "the final state does not depend on how the stream is split");
  });
}
