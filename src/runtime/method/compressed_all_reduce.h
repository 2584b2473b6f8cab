// Weighted averaging of a vector over nodes, with optional compression.
#pragma once

#include <algorithm>
#include <array>
#include <optional>
#include <vector>

#include "method/timed_compressor.h"

namespace tacit {

// All-reduces a buffer without encoding it. A gradient can be sent in buckets, starting from its end, while
// the backward pass is still computing the rest.
class DenseAllReduce {
 public:
  // `max_bucket_size` is in elements; 0 means a single bucket.
  DenseAllReduce(Engine& engine, std::size_t max_bucket_size)
      : engine_(engine), max_bucket_size_(max_bucket_size) {}

  // Returns the next bucket that can be sent if the elements from `first` on are final.
  [[nodiscard]] std::optional<Buffer> ready_bucket(const AllReduceOp& whole, std::size_t first);
  // Sends a bucket returned by ready_bucket() and records whether it is finite.
  void send_bucket(const AllReduceOp& whole, Buffer bucket);
  // Sends all remaining buckets. The scalars are sent with the last one.
  void open(const AllReduceOp& whole, bool is_blocking);
  void close();

  // Return the elements that have not been sent yet, and whether those already sent were finite.
  [[nodiscard]] Buffer unsent(Buffer buffer) const { return buffer.slice(0, buffer.size - sent_elements_); }
  [[nodiscard]] bool finite() const { return finite_; }

 private:
  [[nodiscard]] std::size_t bucket_count(const AllReduceOp& whole) const;
  [[nodiscard]] Buffer next_bucket(const AllReduceOp& whole) const;
  Request& next_request(const AllReduceOp& whole) {
    return requests_[(bucket_count(whole) - 1 - sent_buckets_) % 2];
  }
  void post(const AllReduceOp& whole, Buffer buffer);

  Engine& engine_;
  const std::size_t max_bucket_size_;
  std::size_t sent_buckets_ = 0, sent_elements_ = 0;
  bool finite_ = true;
  std::array<Request, 2> requests_;  // on separate channels, each of which runs one round at a time
};

// One node's contribution to an all-reduce.
struct AllReduceInput {
  Channel channel;
  Buffer buffer;              // replaced by the average
  Buffer residual = {};       // error feedback of a biased codec
  float residual_scale = 1;   // scales the residual before it is added
  std::span<double> scalars;  // replaced by their sums after the first pass
  Group group = {};
  double weight = 1;  // 0: receive only
  StepKeys keys = {};
  bool is_blocking = true;  // the caller will wait for the result before it computes
};

// The two alternating send buffers of a channel. Receivers may still be reading the previous one.
struct Outbox {
  std::array<Bytes, 2> messages;
  std::array<std::vector<double>, 2> scalars;
  std::array<Request, 2> requests;
  std::size_t slot = 0;
  std::array<long, 2> tags = {-1, -1};
  bool is_delayed = false;  // rounds complete in a later step

  // Returns a tag for the current slot's exchange: `wanted`, unless one of the last two exchanges used it.
  long tag(long wanted) {
    while (wanted == tags[0] || wanted == tags[1]) wanted += 1L << 30;
    return tags[slot] = wanted;
  }
  // Switches to the other buffer, waits until it is free, and returns it.
  Bytes& next_buffer() {
    slot = 1 - slot;
    requests[slot].wait_sent();
    return messages[slot];
  }
  // Sets and returns the scalars to send with the current message: `values`, followed by the weight.
  std::vector<double>& set_scalars(std::span<const double> values, double weight) {
    scalars[slot].assign(values.begin(), values.end());
    scalars[slot].push_back(weight);
    return scalars[slot];
  }
  // Releases the received messages. Receivers may still be reading the current slot.
  void release(Request& request) {
    request.release();
    requests[slot] = std::move(request);
  }
};

// Averages messages that cannot be summed, by reduce-scatter and all-gather. Each rank decodes and averages
// one slice and encodes the result again, with a separate residual. A rank thus receives about two messages'
// worth of data, regardless of the number of ranks.
class SlicedAllReduce {
 public:
  SlicedAllReduce(const CodecConfig& codec, const Layout& layout, Outbox& outbox, Engine& engine);

  void open(const AllReduceInput& input);
  // Completes the current pass. Returns true if it has sent the second pass.
  bool next_pass();
  // See the functions of CompressedAllReduce.
  void roll_back();
  void clear_residual() { std::ranges::fill(residual_, 0.0F); }
  void serialize(Archive& archive);

 private:
  struct Slice {
    Chunk range;
    TimedCompressor compressor;
  };

  [[nodiscard]] Slice& own_slice() { return slices_[static_cast<std::size_t>(engine_.rank())]; }
  [[nodiscard]] StepKeys keys(std::size_t index) const;
  void post(std::span<const std::size_t> ends, std::span<const double> scalars);
  void send_slice_mean();

  const CodecConfig& codec_;
  Engine& engine_;
  Outbox& outbox_;
  std::vector<Slice> slices_;  // by rank
  std::size_t max_slice_size_ = 0;
  std::vector<float> residual_;           // error feedback for the second pass
  std::vector<float> previous_residual_;  // its value before this round
  std::vector<float> mean_;               // of this rank's slice
  AllReduceInput input_{};
  int pass_ = 0;
  Bytes encoded_slice_;            // scratch
  Bytes own_message_;              // this rank's slice, as encoded in the current pass
  Bytes own_first_message_;        // its message of the first pass, kept during the second for roll_back()
  std::vector<std::size_t> ends_;  // end offsets of the other ranks' slices in the message
  std::vector<int> others_;
  Request request_;
};

// All-reduces one vector with a codec and holds the codec's state. All vectors on a channel share one outbox.
// The buffers and scalars of an input must stay valid until the last pass has completed.
class CompressedAllReduce {
 public:
  CompressedAllReduce(const CodecConfig& codec, const Layout& layout, Outbox& outbox, Engine& engine);

  // Return the all-reduce and the engine operation of a codec that is an element-wise cast.
  [[nodiscard]] DenseAllReduce& dense() { return dense_; }
  [[nodiscard]] AllReduceOp dense_op(const AllReduceInput& input) const;
  // Returns whether a node with an invalid vector can be excluded, leaving the average of the others.
  [[nodiscard]] bool can_exclude_nodes() const { return can_exclude_nodes_; }
  // Sends the first pass.
  void open(const AllReduceInput& input);
  // Completes the current pass. Returns true if it has sent another; otherwise the buffer holds the average.
  bool next_pass();
  // Adds the last message back to the residual, because no node has applied it. Also valid for an aborted
  // round, which leaves the buffer unchanged unless the codec sends the buffer itself.
  void roll_back();
  void serialize(Archive& archive);
  // Drops the updates that this node holds for its slice.
  void clear_residual() {
    if (sliced_) sliced_->clear_residual();
  }
  // Serialize the message of the open round; load that message and send it again.
  void serialize_message(Archive& archive);
  void resend_message(Archive& archive, const AllReduceInput& input);

 private:
  [[nodiscard]] Bytes& message() { return outbox_.messages[outbox_.slot]; }
  void encode();
  void post();
  void decode_gathered();

  const CodecConfig& codec_;
  Engine& engine_;
  Outbox& outbox_;
  const bool can_exclude_nodes_;
  DenseAllReduce dense_;
  std::optional<SlicedAllReduce> sliced_;
  std::optional<TimedCompressor> compressor_;
  AllReduceInput input_{};
  int pass_ = 0;
  Request request_;
  std::vector<int> others_;
  std::vector<std::size_t> sizes_;  // of their messages, if those are known
  Buffer summed_;                   // reduction buffer for summable messages
};

}  // namespace tacit
