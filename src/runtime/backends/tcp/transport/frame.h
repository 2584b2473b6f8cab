// Framing for data connections: each chunk of a message has its own header (see
// docs/reference/wire-format.md). This file queues, serializes, parses and validates frames, and does no I/O.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <list>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "backends/transport.h"

namespace tacit::tcp {

// bye: the sender has finished, and nothing follows.
enum class FrameKind : std::uint8_t { chunk = 1, bye = 2 };

// The frame header. Its memory layout is the wire format.
struct Frame {
  Frame() = default;
  explicit Frame(const Tag& tag)
      : channel(tag.channel), phase(static_cast<std::uint8_t>(tag.phase)), step(tag.step) {}
  [[nodiscard]] Tag tag() const { return {channel, phase, static_cast<long>(step)}; }

  std::uint16_t magic = 0x7AC1;
  std::uint8_t version = 1;
  FrameKind kind = FrameKind::chunk;
  Channel channel{};
  std::uint8_t phase = 0;
  std::uint16_t scalar_count = 0;     // doubles preceding the chunk, modulo 65536
  std::uint32_t epoch = 0;            // identifies the run
  std::uint32_t length = 0;           // chunk size in bytes
  std::int64_t step = 0;              // from the tag
  std::uint64_t offset = 0;           // offset of the chunk in the payload
  std::uint64_t total = 0;            // payload size in bytes
  std::uint32_t checksum = 0;         // covers the scalars and the chunk
  std::uint32_t header_checksum = 0;  // covers the preceding header fields
};

inline constexpr std::size_t header_bytes = 48;
static_assert(sizeof(Frame) == header_bytes && offsetof(Frame, header_checksum) == 44);

// Serializes the header, including its checksum.
void write_frame(Frame frame, std::span<std::byte, header_bytes> to);
// Parses a header. Throws RuntimeError if it is invalid.
Frame read_frame(std::span<const std::byte, header_bytes> from);

// Returns, for example, "gossip at step 17" or "average at step 3 (all-gather)".
std::string describe(const Tag& tag);

// The send queue of one stream and the batch of frames being written.
class SendQueue {
 public:
  SendQueue(std::size_t chunk_size, std::uint32_t epoch) : chunk_size_(chunk_size), epoch_(epoch) {}

  // Queues the chunks of `op` at byte offsets first, first + stride, ...
  void post(const SendOp& op, std::size_t first, std::size_t stride);
  void queue_bye() { bye_ = true; }
  [[nodiscard]] bool empty() const { return queued_.empty() && !bye_; }
  // Returns true if the queued data is small enough for the posting thread to write it.
  [[nodiscard]] bool is_small() const { return queued_bytes_ <= small_bytes; }

  // Replaces the current batch with frames from the front of the queue.
  void next_batch();
  [[nodiscard]] const std::vector<Frame>& frames() const { return frames_; }
  [[nodiscard]] std::size_t bytes() const { return bytes_; }
  // Computes the batch's checksums and headers. This and the next two functions may run concurrently with
  // post().
  void finalize_batch();
  // Returns the unwritten part of the batch.
  [[nodiscard]] std::span<const std::span<const std::byte>> unwritten() const {
    return std::span(spans_).subspan(done_);
  }
  void consume(std::size_t bytes);

 private:
  static constexpr std::size_t small_bytes = std::size_t{64} << 10;
  struct Queued {
    SendOp op;
    std::vector<double> scalars;
    std::size_t at = 0;  // offset of the next chunk
    std::size_t stride = 0;
  };
  bool add(Frame frame, std::span<const double> scalars, std::span<const std::byte> chunk);

  const std::size_t chunk_size_;
  const std::uint32_t epoch_;
  std::list<Queued> queued_, free_;
  std::size_t queued_bytes_ = 0;
  bool bye_ = false;
  std::vector<Frame> frames_;
  std::vector<std::byte> prefixes_;                // header and scalars of each frame
  std::vector<std::span<const std::byte>> spans_;  // prefix and chunk of each frame
  std::size_t done_ = 0;                           // number of fully written spans
  std::size_t bytes_ = 0;
};

// The destination of a frame's scalars and chunk.
struct Destination {
  std::span<std::byte> scalars, chunk;
};

// The receives posted for one peer. Matches and validates incoming frames.
class ReceiveQueue {
 public:
  explicit ReceiveQueue(std::size_t chunk_size) : chunk_size_(chunk_size) {}

  // Posts a receive. Within a channel and phase, messages must arrive in the order of posting.
  void expect(const ReceiveOp& op);
  // Returns the frame's destination, or nullopt if its receive has not been posted yet. Throws RuntimeError
  // if the frame is out of order, a duplicate or of the wrong size.
  std::optional<Destination> match(const Frame& frame);
  // Records that the frame has been stored and its checksum verified.
  void complete(const Frame& frame);

  // Stops rejecting a message because the last complete one had its tag.
  void forget_received_tags() { last_completed_ = {}; }

  [[nodiscard]] bool expects(const Tag& tag) { return find(tag) != pending_.end(); }
  [[nodiscard]] bool empty() const { return pending_.empty(); }
  // Describes the oldest pending receive: "gossip at step 17: received 131072 of 262144 bytes".
  // `partial_bytes` counts the bytes of an incomplete chunk.
  [[nodiscard]] std::string describe_pending(std::size_t partial_bytes) const;

 private:
  struct Expected {
    ReceiveOp op;
    std::uint64_t total = 0;      // from the first frame
    std::uint64_t complete = 0;   // bytes received
    std::size_t chunks_left = 0;  // chunks outstanding
    std::vector<bool> started;    // per chunk; empty until the first frame arrives
  };
  using Iterator = std::list<Expected>::iterator;

  [[nodiscard]] Iterator find(const Tag& tag);
  void check_order(const Frame& frame, Iterator found);
  void check_size(const Frame& frame, const Expected& expected) const;

  const std::size_t chunk_size_;
  std::list<Expected> pending_, free_;  // in the order of expect()
  // The step of the last complete message, by channel and phase.
  std::array<std::array<std::optional<long>, 2>, channels> last_completed_;
};

// Receives the frames of a FrameReader.
class FrameSink {
 public:
  virtual ~FrameSink() = default;
  // Returns the frame's destination, or nullopt if the frame must wait. Throws RuntimeError if it is invalid.
  virtual std::optional<Destination> match(const Frame& frame) = 0;
  virtual void complete(const Frame& frame) = 0;
};

enum class ReaderNeeds { bytes, receive, nothing };  // nothing: the peer has sent bye

// Splits a byte stream into frames. Small frames pass through a buffer, and large chunks are read directly
// into their destination.
class FrameReader {
 public:
  // next() returns the memory for the next read and must not be called while a frame waits for its receive.
  // filled() reports how many bytes were read into it.
  std::span<std::byte> next();
  void filled(std::size_t bytes);
  // Processes all buffered bytes. Throws RuntimeError if a frame is corrupted or unexpected.
  ReaderNeeds advance(FrameSink& sink);
  // Returns the frame that is being read or is waiting for its receive.
  [[nodiscard]] const Frame& frame() const { return frame_; }
  // Returns the number of bytes received of the current chunk.
  [[nodiscard]] std::size_t partial_bytes() const { return stage_ == Stage::payload ? chunk_copied_ : 0; }

 private:
  static constexpr std::size_t buffer_bytes = std::size_t{64} << 10;
  enum class Stage { header, matching, payload };

  void copy_out(std::span<std::byte> into, std::size_t& copied);

  const std::unique_ptr<std::byte[]> buffer_{new std::byte[buffer_bytes]};
  std::size_t begin_ = 0, end_ = 0;  // unprocessed bytes in the buffer
  bool direct_ = false;              // the next read goes directly to the destination
  bool large_ = false;  // the last chunk was large, so read little past a header to avoid copying
  Stage stage_ = Stage::header;
  Frame frame_;
  Destination destination_;
  std::size_t scalars_copied_ = 0, chunk_copied_ = 0;
  std::uint32_t checksum_ = 0;
};

}  // namespace tacit::tcp
