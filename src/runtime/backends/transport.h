// The interface that moves bytes between processes, on which ProcessEngine is built.
#pragma once

#include <atomic>
#include <cstddef>
#include <span>
#include <string>

#include "backends/status.h"

namespace tacit {

// Identifies a message between two processes. Both ends use the same tag and post the messages of a channel
// in the same order.
struct Tag {
  Channel channel{};
  int phase = 0;  // 1 for the all-gather of an all-reduce, and for the confirmation of an exchange
  long step = 0;

  bool operator==(const Tag&) const = default;
};

// A message consists of a few scalars, whose count both ends know, and a payload. It is sent in chunks that
// may arrive out of order. The scalars accompany the first chunk, even if the payload is empty.
struct SendOp {
  int peer;
  Tag tag;
  std::span<const double> scalars;     // copied
  std::span<const std::byte> payload;  // borrowed until on_sent() has reported all of it
  std::size_t first = 0;               // this operation sends bytes [first, last) of the payload,
  std::size_t last = 0;                // aligned to chunk boundaries
};

struct ReceiveOp {
  int peer;
  Tag tag;
  std::span<double> scalars;
  std::span<std::byte> payload;  // written in place
  bool exact = true;             // if false, the message may be shorter than `payload`
};

// Bytes [first, last) of a payload of `total` bytes.
struct ByteRange {
  std::size_t first, last, total;
};

// Receives transport events. Calls are serialized and come from a transport thread or a waiting thread. They
// may call send() and receive().
class TransportObserver {
 public:
  virtual ~TransportObserver() = default;
  // Reports that a range has been received. If it starts at 0, the scalars have been received as well.
  virtual void on_received(int peer, const Tag& tag, const ByteRange& bytes) = 0;
  // Reports that the transport no longer reads bytes [first, last) of a sent payload.
  virtual void on_sent(int peer, const Tag& tag, std::size_t first, std::size_t last) = 0;
};

class Transport {
 public:
  virtual ~Transport() = default;
  // Returns the size of the chunks into which payloads are split, a multiple of 64.
  [[nodiscard]] virtual std::size_t chunk_size() const = 0;
  // Returns true if a background thread makes progress. Otherwise data moves only during wait().
  [[nodiscard]] virtual bool has_async_progress() const { return false; }
  // Sets the observer. Call before the first send, and with nullptr before the observer is destroyed.
  virtual void attach(TransportObserver* observer) = 0;
  // May be called from any thread, including from the observer. They neither block nor throw: wait() throws
  // any error, such as a size mismatch.
  virtual void send(const SendOp& op) = 0;
  virtual void receive(const ReceiveOp& op) = 0;
  // While enabled, a message that has only scalars may be held until the next send to its peer. wait()
  // disables it. Neither blocks nor throws.
  virtual void set_coalescing(bool /*enabled*/) {}
  // Returns true once `pending`, which the observer decrements, is zero, or false after `seconds`. Throws
  // RuntimeError naming the failed rank if the job has failed, and MembershipChanged if its membership has
  // changed.
  virtual bool wait(const std::atomic<int>& pending, double seconds) = 0;

  // Returns true if the membership has changed, so that a blocking wait() would throw MembershipChanged.
  // May throw RuntimeError if the job has failed.
  [[nodiscard]] virtual bool membership_changed() const { return false; }

  // Publishes this process's status to the other ranks.
  virtual void publish(const Status& /*status*/) {}
  // Returns the last known status of the other ranks, one per line, without communicating.
  [[nodiscard]] virtual std::string describe_others() const = 0;
  // Returns the last known byte count of the other ranks. It changes while any of them makes progress.
  [[nodiscard]] virtual double peer_bytes_transferred() const { return 0; }
  [[nodiscard]] virtual const Member& member(int rank) const = 0;
  // Returns the launcher-assigned rank, which differs from `rank` after a membership change.
  [[nodiscard]] virtual int global_rank(int rank) const { return rank; }
};

// Calls `wait(seconds)` until it returns true. Returns false once `progress()` has been constant for
// `timeout_s`, so a slow transfer never times out while data keeps arriving.
template <class Wait, class Progress>
bool wait_with_progress(const Wait& wait, const Progress& progress, double timeout_s) {
  constexpr int checks = 16;
  if (wait(timeout_s / checks)) return true;
  double last = progress();
  for (int stalled = 0; stalled < checks;) {
    if (wait(timeout_s / checks)) return true;
    const double now = progress();
    stalled = now == last ? stalled + 1 : 0;
    last = now;
  }
  return false;
}

}  // namespace tacit
