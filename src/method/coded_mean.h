// Weighted averaging of a vector over nodes, with optional compression.
#pragma once

#include <array>
#include <memory>
#include <optional>
#include <vector>

#include "codec/codec.h"
#include "world/engine.h"

namespace tacit {

// All-reduces a buffer without encoding it. A gradient can be sent in buckets, starting from its end, while
// the backward pass is still computing the rest.
class LentMean {
 public:
  // `max_bucket_size` is in elements; 0 means a single bucket.
  LentMean(Engine& engine, std::size_t part) : engine_(engine), part_(part) {}

  // Returns the next bucket that can be sent if the elements from `first` on are final, or an empty buffer.
  [[nodiscard]] Buffer ready(const Mean& whole, std::size_t first);
  // Sends a bucket returned by ready_bucket() and records whether it is finite.
  void send_early(const Mean& whole, Buffer next);
  // Sends all remaining buckets. The scalars are sent with the last one.
  void open(const Mean& whole);
  void close();

  // Return the elements that have not been sent yet, and whether those already sent were finite.
  [[nodiscard]] Buffer rest(Buffer buffer) const { return buffer.part(0, buffer.size - left_); }
  [[nodiscard]] bool finite() const { return finite_; }

 private:
  [[nodiscard]] std::size_t parts(const Mean& whole) const;
  // Buckets have equal sizes so that a later one cannot overtake an earlier one, which would deadlock.
  [[nodiscard]] std::size_t size_of_part(const Mean& whole) const {
    return (whole.buffer.size + parts(whole) - 1) / parts(whole);
  }
  Request& flight(const Mean& whole) { return flights_[(parts(whole) - 1 - sent_) % 2]; }
  [[nodiscard]] bool has_room(const Mean& whole);
  void post(const Mean& whole, Buffer buffer);

  Engine& engine_;
  const std::size_t part_;
  std::size_t sent_ = 0, left_ = 0;  // buckets, elements
  bool finite_ = true;
  std::array<Request, 2> flights_;  // on separate channels, each of which runs one round at a time
};

// One node's contribution to an all-reduce.
struct Share {
  Channel channel;
  Buffer buffer;              // replaced by the average
  Buffer memory = {};         // error feedback of a biased codec
  float fade = 1;             // scales the residual before it is added
  std::span<double> scalars;  // replaced by their sums after the first pass
  Group group = {};
  double weight = 1;  // 0: receive only
  StepKeys keys = {};
};

// The two alternating send buffers of a channel. Receivers may still be reading the previous one.
struct Outbox {
  std::array<Bytes, 2> messages;
  std::array<std::vector<double>, 2> scalars;
  std::array<Request, 2> lent;
  std::size_t slot = 0;
  bool flies = false;  // rounds complete in a later step

  // Switches to the other buffer, waits until it is free, and returns it.
  Bytes& turn() {
    slot = 1 - slot;
    lent[slot].wait_sent();
    return messages[slot];
  }
  // Releases the received messages. Receivers may still be reading the current slot.
  void release(Request& request) {
    request.release();
    lent[slot] = std::move(request);
  }
};

// Averages messages that cannot be summed, by reduce-scatter and all-gather. Each rank decodes and averages
// one slice and encodes the result again, with a separate residual. A rank thus receives about two messages'
// worth of data, regardless of the number of ranks.
class SlicedMean {
 public:
  SlicedMean(const Codec& codec, const Layout& layout, Outbox& outbox, Engine& engine);

  void open(const Share& share);
  // Completes the current pass. Returns true if it has sent the second pass.
  bool next();
  // See CompressedAllReduce::roll_back().
  void take_back();
  void carry(Archive& archive);

 private:
  struct Slice {
    std::size_t offset, size;
    std::unique_ptr<Coder> coder;
  };

  [[nodiscard]] Slice& mine() { return slices_[static_cast<std::size_t>(engine_.rank())]; }
  [[nodiscard]] static Vec of(const Slice& slice, Vec v) {
    return v.empty() ? v : v.subspan(slice.offset, slice.size);
  }
  [[nodiscard]] StepKeys keys(std::size_t draw) const;
  void post(std::span<const std::size_t> ends, std::span<const double> scalars);
  void say_mean();

  const Codec& codec_;
  Engine& engine_;
  const Ops& ops_;
  Outbox& outbox_;
  std::vector<Slice> slices_;       // by rank
  std::vector<float> memory_;       // error feedback for the second pass
  std::vector<float> last_memory_;  // its value before this round
  std::vector<float> mean_;         // of this rank's slice
  Share share_{};
  int pass_ = 0;
  Bytes part_, own_, own_said_;    // scratch; own slice in this pass and in the first
  std::vector<std::size_t> ends_;  // end offsets of the other ranks' slices in the message
  std::vector<int> others_;
  std::vector<float> stage_, memory_stage_;  // host copies of device buffers
  Request request_;
};

// All-reduces one vector with a codec and holds the codec's state. All vectors on a channel share one outbox.
// The buffers and scalars of an input must stay valid until the last pass has completed.
class CodedMean {
 public:
  CodedMean(const Codec& codec, const Layout& layout, Outbox& outbox, Engine& engine);

  // For codecs that send the buffer itself; see DenseAllReduce.
  [[nodiscard]] Buffer ready(const Share& share, std::size_t first) {
    return lent_.ready(mean_of(share), first);
  }
  void send_early(const Share& share, Buffer next) { lent_.send_early(mean_of(share), next); }
  [[nodiscard]] const LentMean& lent() const { return lent_; }
  // Returns whether a node with an invalid vector can be excluded, leaving the average of the others.
  [[nodiscard]] bool leaves_out() const { return leaves_out_; }
  // Sends the first pass.
  void open(const Share& share);
  // Completes the current pass. Returns true if it has sent another; otherwise the buffer holds the average.
  bool next();
  // Adds the last message back to the residual, because no node has applied it. Also valid for an aborted
  // round, which leaves the buffer unchanged unless the codec sends the buffer itself.
  void take_back();
  void carry(Archive& archive);
  // Serialize the message of the open round; load that message and send it again.
  void carry_message(Archive& archive);
  void say_again(Archive& archive, const Share& share);

 private:
  [[nodiscard]] Bytes& message() { return outbox_.messages[outbox_.slot]; }
  [[nodiscard]] Vec sum();
  [[nodiscard]] Mean mean_of(const Share& share) const;
  void write();
  void post();
  void post_to_all(ByteView said);
  void read_all();
  void read_sum();
  [[nodiscard]] long name() const { return share_.keys.step * codec_.passes() + pass_; }

  const Codec& codec_;
  Engine& engine_;
  const Ops& ops_;
  Outbox& outbox_;
  const bool leaves_out_;
  LentMean lent_;
  std::optional<SlicedMean> sliced_;
  std::unique_ptr<Coder> coder_;
  Share share_{};
  int pass_ = 0;
  std::vector<float> stage_, memory_stage_;  // host copies of device buffers
  Request request_;
  std::vector<int> others_;
  Buffer summed_;  // reduction buffer for summable messages
};

}  // namespace tacit
