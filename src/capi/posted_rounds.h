// Neighbor exchange and all-reduce over the caller's network.
#pragma once

#include <memory>
#include <vector>

#include "capi/post.h"
#include "math/ops.h"
#include "world/arena.h"
#include "world/message.h"

namespace tacit {

class PostedExchange {
 public:
  PostedExchange(Post& post, Inboxes& inboxes, int tag) : post_(post), inboxes_(inboxes), tag_(tag) {}

  void open(const Exchange& exchange);
  // Returns the messages, valid until `release`. Compressed payloads are sent only now, after their sizes
  // have been exchanged.
  std::span<const Message> wait();
  void release() { inboxes_.put_back(inbox_); }

 private:
  struct Incoming {
    std::vector<double> head;  // payload size if compressed, then the scalars
    GrowingBuffer bytes;
  };

  void exchange_bytes();

  Post& post_;
  Inboxes& inboxes_;
  const int tag_;
  Inboxes::Inbox inbox_;
  bool encoded_ = false;
  std::size_t most_bytes_ = 0;
  std::vector<int> to_, from_;
  std::vector<std::span<const std::byte>> bytes_;  // for each rank in `to_`
  std::vector<std::vector<double>> heads_;         // likewise
  std::vector<Incoming> incoming_;
  std::vector<Message> messages_;
};

// Reduce-scatter and all-gather: each member averages one slice in rank order and sends it to the others.
class PostedMean {
 public:
  PostedMean(Post& post, const Ops& ops, Inboxes& inboxes, int tag)
      : post_(post), ops_(ops), inboxes_(inboxes), tag_(tag) {}

  // `posted_s` is the current time on this member's clock.
  void open(const Mean& mean, double posted_s);
  // Completes the buffer and the scalars in place. Returns the latest `posted_s` of all members.
  double wait();

 private:
  struct Member {
    std::vector<double> head;  // weight, `posted_s`, scalars
    Buffer given;              // its contribution to this rank's slice
  };

  [[nodiscard]] Buffer slice_of(int place) const { return slice(mean_.buffer, place, mean_.group.count); }

  Post& post_;
  const Ops& ops_;
  Inboxes& inboxes_;
  const int tag_;
  Inboxes::Inbox inbox_;
  Mean mean_{};
  int mine_ = 0;                 // this rank's index in the group
  std::vector<Member> members_;  // by index in the group
  Average average_;
};

}  // namespace tacit
