// What nodes say to each other.
#pragma once

#include <cstddef>
#include <span>
#include <string_view>
#include <vector>

#include "math/number.h"
#include "math/ops.h"

namespace tacit {

// What a message belongs to. A channel carries either exchanges or means over the same members, so that a
// round of it begins on a node only when the last but one has ended on all of them.
enum class Channel : unsigned char {
  gradients,
  group,  // gradients inside a group
  gossip,
  average,
  tracking,  // of gradients, beside gossip
  momentum,
  agreement,
  measure,
  result,
  early,   // gradients that leave while others are computed
  tracks,  // what nodes did when, told after the run
  asked,   // averages that a program asks for
  guard,   // update norms, which detect a corrupted rank
};
inline constexpr std::size_t channels = 13;
std::string_view name_of(Channel channel);

// What bytes are spent on.
enum class Talk : unsigned char { gradients, gossip, averages };
inline constexpr std::size_t talks = 3;
Talk talk_of(Channel channel);

// The nodes first, first + stride, ... (`count` of them).
struct Group {
  int first = 0;
  int stride = 1;
  int count = 1;

  [[nodiscard]] int member(int k) const { return first + k * stride; }
};

// A buffer or encoded bytes, and a few doubles beside it that are never encoded. Lent: it may not change
// before `Request::wait_sent` returns.
struct Message {
  Buffer buffer;
  std::span<const std::byte> bytes;
  std::span<const double> scalars;

  [[nodiscard]] std::size_t size() const {
    return buffer.size * sizeof(float) + bytes.size() + scalars.size() * sizeof(double);
  }
};

// The same message to each of `to`, one message from each of `from`; both in rank order. All messages are
// alike: a buffer of the same size, or encoded bytes, and as many scalars.
struct Exchange {
  Channel channel;
  long step;
  Message message;
  std::span<const int> to, from;
  std::size_t most_bytes = 0;  // encoded: no message is longer than that
  // Encoded bytes may be shared out: the k-th of `to` gets those before ends[k] and behind what the one
  // before it got.
  std::span<const std::size_t> ends = {};

  [[nodiscard]] Message message_for(std::size_t k) const {
    Message part = message;
    if (!ends.empty()) {
      const std::size_t first = k == 0 ? 0 : ends[k - 1];
      part.bytes = message.bytes.subspan(first, ends[k] - first);
    }
    return part;
  }
};

// Over the group, in rank order: the buffer becomes the average of the buffers by their weights (of all
// alike, if all weigh nothing), the scalars become sums. Once waited for, nobody looks at either. The
// buffer's numbers travel as `number`: they have been rounded to it, and so is the average.
struct Mean {
  Channel channel;
  long step;
  Buffer buffer;
  std::span<double> scalars;
  Group group;
  double weight = 1;
  Number number = Number::float32;

  [[nodiscard]] std::size_t size() const {
    return buffer.size * bytes_of(number) + scalars.size() * sizeof(double);
  }
};

// One of `parts` pieces of about the same size: what a member averages for all.
inline Buffer slice(const Buffer& buffer, int part, int parts) {
  const auto begin = [&](int k) {
    return buffer.size * static_cast<std::size_t>(k) / static_cast<std::size_t>(parts);
  };
  return buffer.part(begin(part), begin(part + 1) - begin(part));
}

// The average in rank order, which gives the same bits in every world.
class Average {
 public:
  void clear();
  void add(const Buffer& buffer, double weight);  // by rank
  // Every buffer of `into`, which may be those that were added, becomes it, rounded to `number`.
  void write(const Ops& ops, std::span<const Buffer> into, Number number) const;
  [[nodiscard]] std::span<const Buffer> added() const { return all_; }

 private:
  std::vector<Buffer> all_, weighed_;
  std::vector<double> weights_;  // of the latter
};

}  // namespace tacit
