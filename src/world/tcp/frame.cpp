#include "world/tcp/frame.h"

#include <fmt/format.h>

#include <algorithm>
#include <bit>
#include <cassert>
#include <cstring>
#include <utility>

#include "base/error.h"
#include "math/crc32c.h"

namespace tacit::tcp {
namespace {

// Headers, scalars and payloads are sent in their in-memory representation.
static_assert(std::endian::native == std::endian::little);

constexpr std::size_t checked = offsetof(Frame, own_checksum);
constexpr std::size_t most_frames = 32;       // two spans each, and one write takes at most 64 spans
constexpr std::size_t worth_placing = 16384;  // below this, a copy is cheaper than an extra system call
constexpr std::size_t read_ahead = std::size_t{64} << 10, little = 2048;

}  // namespace

void write(Frame frame, std::span<std::byte, header_bytes> to) {
  frame.own_checksum = crc32c(std::as_bytes(std::span(&frame, 1)).first<checked>());
  std::memcpy(to.data(), &frame, header_bytes);
}

Frame read_frame(std::span<const std::byte, header_bytes> from) {
  Frame frame;
  const auto [mark, version] = std::pair(frame.mark, frame.version);
  std::memcpy(&frame, from.data(), header_bytes);
  if (frame.mark != mark) fail("an invalid frame: the magic number is {:04x}, expected {:04x}", frame.mark, mark);
  if (frame.version != version)
    fail("a frame of version {}, expected version {}", frame.version, version);
  const std::uint32_t must = crc32c(from.first<checked>());
  if (frame.own_checksum != must) {
    fail("a corrupted frame: the header checksum is {:08x}, expected {:08x}", must, frame.own_checksum);
  }
  if (frame.kind != Kind::piece && frame.kind != Kind::bye) {
    fail("a frame of kind {}, expected 1 or 2", static_cast<int>(frame.kind));
  }
  const auto channel = static_cast<std::size_t>(frame.channel);
  if (channel >= channels) fail("a frame for channel {}, but there are only {} channels", channel, channels);
  if (frame.phase > 1) fail("a frame of phase {}, expected 0 or 1", frame.phase);
  return frame;
}

std::string describe(const Tag& tag) {
  return fmt::format("{} at step {}{}", name_of(tag.channel), tag.step,
                     tag.phase == 1 ? " (all-gather)" : "");
}

Outbox::Outbox(std::size_t piece, std::uint32_t epoch) : piece_(piece), epoch_(epoch) {}

void Outbox::post(const Sending& sending, std::size_t first, std::size_t stride) {
  if (free_.empty()) free_.emplace_back();
  Queued& one = free_.front();
  one.what = sending;
  one.head.assign(sending.head.begin(), sending.head.end());
  one.at = first;
  one.stride = stride;
  bytes_waiting_ += sending.last - sending.first;
  waiting_.splice(waiting_.end(), free_, free_.begin());
}

void Outbox::draw() {
  frames_.clear();
  prefixes_.clear();
  spans_.clear();
  done_ = bytes_ = 0;
  while (!waiting_.empty() && frames_.size() < most_frames && bytes_ < piece_) {
    Queued& one = waiting_.front();
    const auto body = one.what.body;
    Frame frame(one.what.tag);
    frame.offset = one.at;
    frame.total = body.size();
    const std::size_t length = std::min(piece_, one.what.last - one.at);
    if (!add(frame, std::span(one.head).first(one.at == 0 ? one.head.size() : 0),
             body.subspan(one.at, length)))
      return;
    one.at += one.stride;
    if (one.at < one.what.last) continue;
    bytes_waiting_ -= one.what.last - one.what.first;
    free_.splice(free_.begin(), waiting_, waiting_.begin());
  }
  if (!waiting_.empty() || !bye_) return;
  Frame frame;
  frame.kind = Kind::bye;
  if (add(frame, {}, {})) bye_ = false;
}

// Returns false if growing `prefixes_` would invalidate existing spans. The frame then starts the next batch.
bool Outbox::add(Frame frame, std::span<const double> head, std::span<const std::byte> piece) {
  const std::size_t begin = prefixes_.size(), size = header_bytes + head.size_bytes();
  if (begin + size > prefixes_.capacity()) {
    if (begin > 0) return false;
    prefixes_.reserve(std::max(size, 2 * most_frames * header_bytes));
  }
  frame.epoch = epoch_;
  frame.head = static_cast<std::uint16_t>(head.size());
  frame.length = static_cast<std::uint32_t>(piece.size());
  frames_.push_back(frame);
  prefixes_.resize(begin + header_bytes);
  const auto numbers = std::as_bytes(head);
  prefixes_.insert(prefixes_.end(), numbers.begin(), numbers.end());
  spans_.push_back(std::span(prefixes_).subspan(begin));
  spans_.push_back(piece);
  bytes_ += size + piece.size();
  return true;
}

void Outbox::seal() {
  std::span<std::byte> prefixes = prefixes_;
  for (std::size_t k = 0; k < frames_.size(); ++k) {
    const std::size_t size = spans_[2 * k].size();
    frames_[k].checksum = crc32c(spans_[2 * k + 1], crc32c(spans_[2 * k].subspan(header_bytes)));
    write(frames_[k], prefixes.first<header_bytes>());
    prefixes = prefixes.subspan(size);
  }
}

void Outbox::written(std::size_t bytes) {
  for (; done_ < spans_.size(); ++done_) {
    auto& span = spans_[done_];
    const std::size_t part = std::min(bytes, span.size());
    span = span.subspan(part);
    bytes -= part;
    if (!span.empty()) return;
  }
}

Inbox::Place Inbox::find(const Tag& tag) {
  return std::find_if(due_.begin(), due_.end(), [&](const Expected& one) { return one.what.tag == tag; });
}

void Inbox::expect(const Receiving& receiving) {
  assert(!expects(receiving.tag) && "a receive with this tag is already posted");
  if (free_.empty()) free_.emplace_back();
  Expected& one = free_.front();
  one.what = receiving;
  one.landed = 0;
  one.known = one.headed = false;
  due_.splice(due_.end(), free_, free_.begin());
}

std::optional<Landing> Inbox::land(const Frame& frame) {
  const Place found = find(frame.tag());
  must_be_due(frame, found);
  if (found == due_.end()) return {};
  Expected& one = *found;
  must_fit(frame, one);
  const std::size_t place = frame.offset / piece_;
  if (!std::exchange(one.known, true)) {
    one.total = frame.total;
    // an empty payload still carries the scalars
    one.pieces = std::max<std::size_t>(1, (frame.total + piece_ - 1) / piece_);
    one.begun.assign((one.pieces + 63) / 64, 0);
  }
  one.begun[place / 64] |= std::uint64_t{1} << (place % 64);
  const Landing landing{{}, one.what.body.subspan(frame.offset, frame.length)};
  if (frame.offset > 0) return landing;
  one.headed = true;
  return Landing{std::as_writable_bytes(one.what.head), landing.piece};
}

void Inbox::must_be_due(const Frame& frame, Place found) {
  const auto& over = over_[static_cast<std::size_t>(frame.channel)][frame.phase];
  if (found == due_.end() && over == frame.step) fail("{}, which was already received", describe(frame.tag()));
  if (frame.offset != 0) return;
  for (Place one = due_.begin(); one != found; ++one) {
    const Tag& due = one->what.tag;
    if (one->headed || due.channel != frame.channel || due.phase != frame.phase) continue;
    fail("{}, expected {}", describe(frame.tag()), describe(due));
  }
}

void Inbox::must_fit(const Frame& frame, const Expected& expected) const {
  const auto& [peer, tag, head, body, exact] = expected.what;
  const std::uint64_t total = frame.total;
  if (exact ? total != body.size() : total > body.size()) {
    fail("{} with {} bytes, expected {}{}", describe(tag), total, exact ? "" : "at most ", body.size());
  }
  if (expected.known && total != expected.total) {
    fail("{} with {} bytes, but an earlier chunk declared {}", describe(tag), total, expected.total);
  }
  const std::size_t numbers = frame.offset == 0 ? head.size() : 0;
  if (frame.head != static_cast<std::uint16_t>(numbers)) {
    fail("{} with {} scalars before the chunk at byte {}, expected {}", describe(tag), frame.head,
         frame.offset, numbers);
  }
  const bool within = frame.offset < total || (frame.offset == 0 && total == 0);
  if (!within || frame.offset % piece_ != 0 || frame.length != std::min(piece_, total - frame.offset)) {
    fail("{} bytes at byte {} of {}, which has {} bytes in chunks of {}", frame.length, frame.offset,
         describe(tag), total, piece_);
  }
  const std::size_t place = frame.offset / piece_;
  if (expected.known && (expected.begun[place / 64] >> (place % 64) & 1) != 0) {
    fail("the chunk at byte {} of {} twice", frame.offset, describe(tag));
  }
}

void Inbox::landed(const Frame& frame) {
  const Place one = find(frame.tag());
  one->landed += frame.length;
  if (--one->pieces > 0) return;
  over_[static_cast<std::size_t>(frame.channel)][frame.phase] = frame.step;
  free_.splice(free_.begin(), due_, one);
}

std::string Inbox::due(std::size_t partly) const {
  if (due_.empty()) return "no message was pending";
  const Expected& one = due_.front();
  return fmt::format("{}: received {} of {}{} bytes", describe(one.what.tag), one.landed + partly,
                     one.known || one.what.exact ? "" : "at most ",
                     one.known ? one.total : one.what.body.size());
}

FrameReader::FrameReader() : buffer_(new std::byte[read_ahead]) {}

std::span<std::byte> FrameReader::next() {
  const bool in_piece = stage_ == Stage::payload && head_taken_ == landing_.head.size();
  const auto missing = in_piece ? landing_.piece.subspan(piece_taken_) : std::span<std::byte>();
  placing_ = missing.size() >= worth_placing;
  if (placing_) return missing;
  std::memmove(buffer_.get(), buffer_.get() + begin_, end_ - begin_);  // at most a partial header
  end_ -= std::exchange(begin_, 0);
  return {buffer_.get() + end_, large_ ? little : read_ahead - end_};
}

void FrameReader::filled(std::size_t bytes) {
  if (!placing_) {
    end_ += bytes;
    return;
  }
  checksum_ = crc32c(landing_.piece.subspan(piece_taken_, bytes), checksum_);
  piece_taken_ += bytes;
}

Wants FrameReader::advance(Receiver& receiver) {
  for (;;) {
    if (stage_ == Stage::header) {
      if (end_ - begin_ < header_bytes) return Wants::bytes;
      frame_ = read_frame(std::span<const std::byte, header_bytes>(buffer_.get() + begin_, header_bytes));
      begin_ += header_bytes;
      stage_ = Stage::landing;
    }
    if (stage_ == Stage::landing) {
      if (frame_.kind == Kind::bye) return Wants::nothing;
      const auto landing = receiver.land(frame_);
      if (!landing) return Wants::receive;
      landing_ = *landing;
      head_taken_ = piece_taken_ = checksum_ = 0;
      stage_ = Stage::payload;
    }
    take(landing_.head, head_taken_);
    take(landing_.piece, piece_taken_);
    if (head_taken_ < landing_.head.size() || piece_taken_ < landing_.piece.size()) return Wants::bytes;
    if (checksum_ != frame_.checksum) {
      fail("{}, corrupted: the checksum of the {} bytes at byte {} is {:08x}, expected {:08x}",
           describe(frame_.tag()), frame_.length, frame_.offset, checksum_, frame_.checksum);
    }
    large_ = frame_.length >= worth_placing;
    stage_ = Stage::header;
    receiver.landed(frame_);
  }
}

void FrameReader::take(std::span<std::byte> into, std::size_t& taken) {
  const std::size_t bytes = std::min(into.size() - taken, end_ - begin_);
  if (bytes == 0) return;
  std::memcpy(into.data() + taken, buffer_.get() + begin_, bytes);
  checksum_ = crc32c({buffer_.get() + begin_, bytes}, checksum_);
  begin_ += bytes;
  taken += bytes;
}

}  // namespace tacit::tcp
