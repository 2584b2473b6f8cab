#pragma once

#include "method/node_context.h"
#include "method/timed_compressor.h"

namespace tacit {

// Mixes the model with those of the node's neighbors in the topology. open() and close() run a blocking
// round; DelayedRound calls send() and receive() on a snapshot. At most one round is open at a time.
class GossipRound {
 public:
  GossipRound(NodeContext& node, const Graph& graph);

  void open();
  void close();

  // Encodes `model` and sends it, with its push-sum mass, to the neighbors of `step`. `slot` (0 or 1) selects
  // the send buffer.
  void send(long step, Buffer model, double mass, std::size_t slot);
  // Waits for the neighbors, writes the mixture of their models and `own` to `out`, and returns its mass.
  double receive(Buffer own, Buffer out);
  // Blocks until no neighbor is reading the data that was sent from `slot`.
  void wait_sent(std::size_t slot) { sent_[slot].wait_sent(); }

  void serialize(Archive& archive);

 private:
  using Messages = std::span<const Message>;

  // Return the buffer that a blocking round sends and mixes, and one of its segments.
  [[nodiscard]] Buffer model() const { return node_.config.in_storage ? buffers_.received : buffers_.x; }
  [[nodiscard]] Buffer segment(int index) const { return slice(model(), index, segments_); }
  void mix_in_place();
  void mix_in_storage();
  void find_peers(long step);
  [[nodiscard]] Message encode(long step, Buffer model);
  // Calls body(message index, weight) for each neighbor and for this node (index -1), in rank order.
  template <class Body>
  void in_rank_order(Body body) const;
  [[nodiscard]] ByteView payload(Messages messages, int k) const {
    return k < 0 ? messages_[slot_] : messages[static_cast<std::size_t>(k)].bytes;
  }
  [[nodiscard]] float own_weight() const { return (1 - step_size_) + step_size_ * peers_.self; }
  [[nodiscard]] double mixed_mass(Messages messages) const;
  void mix_exact(Messages messages, Buffer own, Buffer out);
  void mix_d2(Messages messages, Buffer own, Buffer out);
  void mix_quantized(Messages messages, Buffer own, Buffer out);
  void mix_choco(Messages messages, Buffer x);
  void mix_trackers();

  NodeContext& node_;
  const Graph& graph_;
  NodeBuffers& buffers_;
  const GossipMode mode_;
  const float step_size_;
  const int segments_;  // of a blocking round
  std::optional<TimedCompressor> compressor_;
  std::array<Bytes, 2> messages_;  // by slot
  std::array<Request, 2> sent_;    // by slot: received rounds whose data neighbors may still be reading
  Request sent_tracker_;
  std::vector<std::size_t> sizes_;  // of the encoded messages, if those are known
  std::vector<Term> terms_;
  std::vector<double> source_weights_;

  // The open round.
  Neighbors peers_;
  std::vector<int> to_, from_;  // ranks
  std::size_t slot_ = 0;
  double mass_ = 1;
  Request request_, tracker_request_;
};

}  // namespace tacit
