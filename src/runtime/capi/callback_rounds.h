// Neighbor exchange and all-reduce over the caller's network.
#pragma once

#include <memory>
#include <vector>

#include "backends/arena.h"
#include "backends/message.h"
#include "capi/network_callbacks.h"
#include "kernels/ops.h"

namespace tacit {

class CallbackExchange {
 public:
  CallbackExchange(NetworkCallbacks& network, ReceiveBufferPool& inboxes, int tag)
      : network_(network), inboxes_(inboxes), tag_(tag) {}

  void open(const Exchange& exchange);
  // Waits for the sizes of payloads that are not known in advance, and starts sending these payloads. Does
  // nothing if there are none, or if it has been called already.
  void post_payloads();
  // Returns the messages, valid until `release`.
  std::span<const Message> wait();
  void release() { inboxes_.release(inbox_); }

 private:
  struct Incoming {
    std::vector<double> header;  // payload size if compressed, then the scalars
    GrowingBuffer bytes;
    std::size_t max_bytes = 0;
  };

  void queue_bytes(bool pads);
  void read_sizes();

  NetworkCallbacks& network_;
  ReceiveBufferPool& inboxes_;
  const int tag_;
  ReceiveBufferPool::Block inbox_;
  bool encoded_ = false, knows_sizes_ = false, must_post_payloads_ = false;
  std::vector<std::byte> zeros_;  // sent in place of an empty message of known size
  std::vector<int> to_, from_;
  std::vector<std::span<const std::byte>> bytes_;  // for each rank in `to_`
  std::vector<std::vector<double>> headers_;       // likewise
  std::vector<Incoming> incoming_;
  std::vector<Message> messages_;
};

// The network's own all-reduce of weighted values, if it has one and the round is part of training. Otherwise
// a reduce-scatter and an all-gather: each member averages one slice in rank order and sends it to the
// others.
class CallbackAllReduce {
 public:
  CallbackAllReduce(NetworkCallbacks& network, const Ops& ops, ReceiveBufferPool& inboxes, int tag)
      : network_(network), ops_(ops), inboxes_(inboxes), tag_(tag) {}

  // `posted_s` is the current time on this member's clock.
  void open(const AllReduceOp& operation, double posted_s);
  [[nodiscard]] bool is_complete() const;
  // Waits for the reduce-scatter and starts the all-gather. Does nothing if the all-reduce is native, or if
  // it has been called already.
  void post_all_gather();
  // Completes the buffer and the scalars in place. Returns the latest `posted_s` of all members.
  double wait();

 private:
  struct Member {
    std::vector<double> header;  // weight, `posted_s`, scalars
    Buffer contribution;         // its contribution to this rank's slice
  };

  // Returns the part of the buffer that a member averages, which is empty in a native all-reduce.
  [[nodiscard]] Buffer slice_of(int index) const {
    return is_native_ ? Buffer{} : slice(operation_.buffer, index, operation_.group.count);
  }
  void finish_native();

  NetworkCallbacks& network_;
  const Ops& ops_;
  ReceiveBufferPool& inboxes_;
  const int tag_;
  ReceiveBufferPool::Block inbox_;
  AllReduceOp operation_{};
  int index_ = 0;                // this rank's index in the group
  std::vector<Member> members_;  // by index in the group
  Averager average_;
  bool is_native_ = false, must_post_all_gather_ = false;
};

}  // namespace tacit
