// Framing for data connections: each chunk of a message has its own header (see docs/reference/wire-format.md). This
// file queues, serializes, parses and validates frames, and does no I/O.
#pragma once

#include <cstddef>
#include <cstdint>
#include <list>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "world/wire.h"

namespace tacit::tcp {

enum class Kind : std::uint8_t { piece = 1, bye = 2 };  // bye: the sender has finished, and nothing follows

// The frame header. Its memory layout is the wire format.
struct Frame {
  Frame() = default;
  explicit Frame(const Tag& tag)
      : channel(tag.channel), phase(static_cast<std::uint8_t>(tag.phase)), step(tag.step) {}
  [[nodiscard]] Tag tag() const { return {channel, phase, static_cast<long>(step)}; }

  std::uint16_t mark = 0x7AC1;
  std::uint8_t version = 1;
  Kind kind = Kind::piece;
  Channel channel{};
  std::uint8_t phase = 0;
  std::uint16_t head = 0;          // doubles preceding the chunk, modulo 65536
  std::uint32_t epoch = 0;         // identifies the run
  std::uint32_t length = 0;        // chunk size in bytes
  std::int64_t step = 0;           // from the tag
  std::uint64_t offset = 0;        // offset of the chunk in the payload
  std::uint64_t total = 0;         // payload size in bytes
  std::uint32_t checksum = 0;      // covers the scalars and the chunk
  std::uint32_t own_checksum = 0;  // covers the preceding header fields
};

inline constexpr std::size_t header_bytes = 48;
static_assert(sizeof(Frame) == header_bytes && offsetof(Frame, own_checksum) == 44);

// Serializes the header, including its checksum.
void write(Frame frame, std::span<std::byte, header_bytes> to);
// Parses a header. Throws Error if it is invalid.
Frame read_frame(std::span<const std::byte, header_bytes> from);

// Returns, for example, "gossip at step 17" or "average at step 3 (all-gather)".
std::string describe(const Tag& tag);

// The send queue of one stream and the batch of frames being written.
class Outbox {
 public:
  Outbox(std::size_t piece, std::uint32_t epoch);

  // Queues the chunks of `op` at byte offsets first, first + stride, ...
  void post(const Sending& sending, std::size_t first, std::size_t stride);
  void say_bye() { bye_ = true; }
  [[nodiscard]] bool empty() const { return waiting_.empty() && !bye_; }
  // Returns true if the queued data is small enough for the posting thread to write it.
  [[nodiscard]] bool small() const { return bytes_waiting_ <= few; }

  // Replaces the current batch with frames from the front of the queue.
  void draw();
  [[nodiscard]] const std::vector<Frame>& frames() const { return frames_; }
  [[nodiscard]] std::size_t bytes() const { return bytes_; }
  // Computes the batch's checksums and headers. This and the next two functions may run concurrently with
  // post().
  void seal();
  // Returns the unwritten part of the batch.
  [[nodiscard]] std::span<const std::span<const std::byte>> left() const {
    return std::span(spans_).subspan(done_);
  }
  void written(std::size_t bytes);

 private:
  static constexpr std::size_t few = std::size_t{64} << 10;
  struct Queued {
    Sending what;
    std::vector<double> head;
    std::size_t at = 0;  // offset of the next chunk
    std::size_t stride = 0;
  };
  bool add(Frame frame, std::span<const double> head, std::span<const std::byte> piece);

  const std::size_t piece_;
  const std::uint32_t epoch_;
  std::list<Queued> waiting_, free_;
  std::size_t bytes_waiting_ = 0;
  bool bye_ = false;
  std::vector<Frame> frames_;
  std::vector<std::byte> prefixes_;                // header and scalars of each frame
  std::vector<std::span<const std::byte>> spans_;  // prefix and chunk of each frame
  std::size_t done_ = 0;                           // number of fully written spans
  std::size_t bytes_ = 0;
};

// The destination of a frame's scalars and chunk.
struct Landing {
  std::span<std::byte> head, piece;
};

// The receives posted for one peer. Matches and validates incoming frames.
class Inbox {
 public:
  explicit Inbox(std::size_t piece) : piece_(piece) {}

  // Posts a receive. Within a channel and phase, messages must arrive in the order of posting.
  void expect(const Receiving& receiving);
  // Returns the frame's destination, or nullopt if its receive has not been posted yet. Throws Error if the
  // frame is out of order, a duplicate or of the wrong size.
  std::optional<Landing> land(const Frame& frame);
  // Records that the frame has been stored and its checksum verified.
  void landed(const Frame& frame);

  [[nodiscard]] bool expects(const Tag& tag) { return find(tag) != due_.end(); }
  [[nodiscard]] bool empty() const { return due_.empty(); }
  // Describes the oldest pending receive: "gossip at step 17: received 131072 of 262144 bytes".
  // `partial_bytes` counts the bytes of an incomplete chunk.
  [[nodiscard]] std::string due(std::size_t partly) const;

 private:
  struct Expected {
    Receiving what;
    std::uint64_t total = 0;             // from the first frame
    std::uint64_t landed = 0;            // bytes received
    std::size_t pieces = 0;              // chunks outstanding
    std::vector<std::uint64_t> begun;    // one bit per chunk
    bool known = false, headed = false;  // any chunk has started; the first chunk has started
  };
  using Place = std::list<Expected>::iterator;

  [[nodiscard]] Place find(const Tag& tag);
  void must_be_due(const Frame& frame, Place found);
  void must_fit(const Frame& frame, const Expected& expected) const;

  const std::size_t piece_;
  std::list<Expected> due_, free_;         // in the order of expect()
  std::optional<long> over_[channels][2];  // step of the last complete message
};

// Receives the frames of a FrameReader.
class Receiver {
 public:
  virtual ~Receiver() = default;
  // Returns the frame's destination, or nullopt if the frame must wait. Throws Error if it is invalid.
  virtual std::optional<Landing> land(const Frame& frame) = 0;
  virtual void landed(const Frame& frame) = 0;
};

enum class Wants { bytes, receive, nothing };  // nothing: the peer has sent bye

// Splits a byte stream into frames. Small frames pass through a buffer, and large chunks are read directly
// into their destination.
class FrameReader {
 public:
  FrameReader();

  // next() returns the memory for the next read and must not be called while a frame waits for its receive.
  // filled() reports how many bytes were read into it.
  std::span<std::byte> next();
  void filled(std::size_t bytes);
  // Processes all buffered bytes. Throws Error if a frame is corrupted or unexpected.
  Wants advance(Receiver& receiver);
  // Returns the frame that is being read or is waiting for its receive.
  [[nodiscard]] const Frame& frame() const { return frame_; }
  // Returns the number of bytes received of the current chunk.
  [[nodiscard]] std::size_t partly() const { return stage_ == Stage::payload ? piece_taken_ : 0; }

 private:
  enum class Stage { header, landing, payload };

  void take(std::span<std::byte> into, std::size_t& taken);

  const std::unique_ptr<std::byte[]> buffer_;
  std::size_t begin_ = 0, end_ = 0;  // unprocessed bytes in the buffer
  bool placing_ = false;             // the next read goes directly to the destination
  bool large_ = false;  // the last chunk was large, so read little past a header to avoid copying
  Stage stage_ = Stage::header;
  Frame frame_;
  Landing landing_;
  std::size_t head_taken_ = 0, piece_taken_ = 0;
  std::uint32_t checksum_ = 0;
};

}  // namespace tacit::tcp
