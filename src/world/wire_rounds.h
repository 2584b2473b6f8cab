// Exchanges and all-reduces implemented on a Transport.
#pragma once

#include <memory>
#include <vector>

#include "world/arena.h"
#include "world/wire.h"

namespace tacit {

// The receive progress of a round, for status reports.
struct Arrivals {
  double bytes = 0, expected = 0;
  int missing = -1;  // a rank whose data is incomplete, or -1
  int phase = 0;     // all-reduce: 1 once all contributions have arrived
};

// The receive state for one peer.
struct Incoming {
  void expect(int from, std::size_t numbers, Inboxes::Inbox inbox, std::size_t size);
  [[nodiscard]] bool has(std::size_t all) const { return head_came && bytes >= all; }

  int peer = -1;
  std::vector<double> head;
  Inboxes::Inbox body;
  std::atomic<std::size_t> expected = 0, bytes = 0;
  std::atomic<bool> head_came = false;
};

// An exchange over a transport. Send buffers must stay valid until pending_sends() is zero.
class WireExchange {
 public:
  WireExchange(Wire& wire, Inboxes& inboxes) : wire_(wire), inboxes_(inboxes) {}

  void open(const Exchange& exchange);
  // The counters are decremented by on_received() and on_sent(), which the transport's observer forwards.
  [[nodiscard]] const std::atomic<int>& coming() const { return coming_; }
  [[nodiscard]] const std::atomic<int>& leaving() const { return leaving_; }
  void came(int peer, const Landed& bytes);
  void left(std::size_t first, std::size_t last);

  // Returns the messages in the order of `from` once pending_receives() is zero. Valid until release().
  std::span<const Message> messages();
  void release();
  [[nodiscard]] Arrivals arrivals() const;

 private:
  Wire& wire_;
  Inboxes& inboxes_;
  Exchange exchange_{};
  std::vector<std::unique_ptr<Incoming>> incoming_;  // only the first `from.size()` are in use
  std::vector<Message> messages_;
  std::size_t awaited_ = 0;
  std::atomic<std::size_t> bytes_leaving_ = 0;
  std::atomic<int> coming_ = 0, leaving_ = 0;
};

// An all-reduce as a direct reduce-scatter and all-gather. Each member sends every peer that peer's slice,
// averages its own slice in rank order as the chunks arrive, and sends the result back. Long slices are sent
// in ring order, to the next member first, and each waits for the concurrent receive, so that every link
// carries one message in each direction. Once pending_receives() is zero, the buffer and scalars hold the
// result and may be reused.
class WireMean {
 public:
  WireMean(Wire& wire, Inboxes& inboxes, const Ops& ops, int rank)
      : wire_(wire), inboxes_(inboxes), ops_(ops), rank_(rank) {}

  // `posted_s` is this member's arrival time by its own clock.
  void open(const Mean& mean, double posted_s);
  [[nodiscard]] const std::atomic<int>& coming() const { return coming_; }
  void came(int peer, const Tag& tag, std::size_t first, std::size_t last);
  void left(int peer, const Tag& tag, std::size_t first, std::size_t last);

  // Sums the scalars once pending_receives() is zero. Returns the last member's arrival time, by its clock.
  double close();
  [[nodiscard]] Arrivals arrivals() const;

 private:
  // The state for one peer. `payload` receives its contribution to the local slice. The counters hold the
  // bytes still to be sent or received.
  struct Other : Incoming {
    std::span<std::byte> slice;  // the slice that the peer averages, in wire format
    std::vector<float> unpacked;
    std::size_t given_leaving = 0, back_leaving = 0, given_coming = 0, back_coming = 0;
  };

  [[nodiscard]] int place_of(int rank) const { return (rank - mean_.group.first) / mean_.group.stride; }
  [[nodiscard]] Tag tag(int phase) const { return {mean_.channel, phase, mean_.step}; }
  // Returns the member at `offset` from this one in ring order. The offset may be negative.
  [[nodiscard]] Other& behind(int places) const;
  std::span<std::byte> travelling(int place);
  [[nodiscard]] Buffer numbers(int place, std::size_t first, std::size_t last) const;
  void expect(int place);
  void post();
  [[nodiscard]] bool may_go_on() const;
  void go_on();
  void give(const Other& other);
  int take(Other& other, std::size_t first, std::size_t last);
  void average(std::size_t piece);
  void hand_back(const Other& other, std::size_t piece);

  Wire& wire_;
  Inboxes& inboxes_;
  const Ops& ops_;
  const int rank_;
  Mean mean_{};
  int place_ = 0;                               // index of this member in the group
  std::vector<std::unique_ptr<Other>> others_;  // by group index; the local entry is unused
  std::vector<double> head_;                    // weight, arrival time, scalars
  std::span<std::byte> mine_;                   // the local slice, in wire format
  std::vector<int> arrived_;  // contributions received per chunk; the group size once averaged
  int heads_ = 0;             // peers whose scalars have arrived
  int begun_ = 0;         // sends started: the scatter and then the gather messages, each in ring order
  GrowingBuffer packed_;  // the buffer in wire format, if that is narrower than float32
  Average average_;
  std::atomic<int> coming_ = 0;
};

}  // namespace tacit
