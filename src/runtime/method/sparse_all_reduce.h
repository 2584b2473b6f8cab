#pragma once

#include <vector>

#include "algorithms/compression/sparse_codec.h"
#include "method/compressed_all_reduce.h"
#include "method/node_context.h"
#include "method/row_weights.h"

namespace tacit {

// Averages the nodes' updates with the `sparse` codec, chunk by chunk, so that neither an update nor the mean
// ever exists as a dense vector. The next message can be encoded while the last round's mean is decoded.
//
// Messages are either all-gathered, or divided into one slice per rank. Each rank then averages its slice
// and encodes the result again, with a separate residual, and so receives about two messages' worth of data
// regardless of the number of ranks. That mean is sent in a second pass, or with the next round's slices if
// rounds are pipelined. Until then it waits in the residual.
//
// Functions that work on one chunk may run concurrently for different chunks, and do not fail.
class SparseAllReduce {
 public:
  // Each round also carries the node's weight decay, and some of the moments of `rows`.
  SparseAllReduce(NodeContext& node, RowWeights& rows);

  // The next round. begin() creates a message of zeros within a budget of `bits` per element, or with the
  // codec's own format if that is 0.
  void begin(double bits, Slicing slicing);
  [[nodiscard]] codec::sparse::Format next_format() const { return next_.slices.front().format(); }
  // Returns chunks that cover the model and consist of whole blocks of that message.
  [[nodiscard]] std::span<const Chunk> next_chunks() const { return chunks_; }
  void clear_message();
  // Ends the previous round and sends the message. receive() replaces `scalars` with their sums.
  void send(long step, std::span<double> scalars, double weight);

  // The round that has been sent.
  [[nodiscard]] Slicing sent_slicing() const { return sent_.slicing; }
  // Returns the mean size of the first message to each rank, without the padding at cuts.
  [[nodiscard]] double message_bytes() const;
  void add_sent(Chunk chunk, float weight, Buffer sum) const;
  // Waits for the messages, and throws RuntimeError if one is malformed. Returns false if it has sent a
  // second pass.
  bool receive();
  // Returns this node's fraction of the last mean to which it has contributed.
  [[nodiscard]] float own_share() const { return static_cast<float>(own_share_); }
  // Returns the number of equally weighted nodes whose mean would remove as much noise as the last mean has.
  [[nodiscard]] double effective_nodes() const { return effective_nodes_; }
  // Return the times of the first pass, counted from sending. See the functions of Request.
  [[nodiscard]] double received_s() const { return received_s_; }
  // This includes a confirmation that has arrived since receive(), if the engine can time it.
  [[nodiscard]] double confirmed_s() const;
  void release();

  // Describe the next message, the sent one and the mean, for one pass. The mean exists between receive() and
  // the next send() or release().
  using Terms = std::span<const tacit_sparse_term>;
  [[nodiscard]] Terms next_terms(float weight) { return own_terms(next_, weight); }
  [[nodiscard]] Terms sent_terms(float weight) { return own_terms(sent_, weight); }
  [[nodiscard]] Terms mean_terms();
  [[nodiscard]] double estimate_mean_norm() const;

  // Lets a pass change the updates that this node holds for its slice.
  void offer_residual(tacit_pass& pass) const;
  // Drops the updates that this node holds for its slice.
  void clear_residual();
  void serialize(Archive& archive);
  // Saves the sent message, and the other nodes' messages if they have been `received`.
  void save_round(Archive& archive, bool received);
  // Loads that message as the next one, or leaves zeros if it is for another number of nodes. It must be
  // followed by send() or load_result().
  void load_message(Archive& archive);
  void load_result(Archive& archive);

 private:
  // This node's message. Its parts are in the outbox.
  struct OwnMessage {
    double bits = 0;
    Slicing slicing = Slicing::none;
    std::vector<codec::sparse::MessageWriter> slices;
    std::vector<std::span<std::byte>> means;  // by rank; the copies of the mean in a pipelined round
    std::vector<std::size_t> ends;            // of the other ranks' bytes in the outbox, if it is sliced
  };
  struct Summand {
    codec::sparse::MessageReader message;
    float weight;
  };

  [[nodiscard]] std::size_t rank() const { return static_cast<std::size_t>(node_.engine.rank()); }
  [[nodiscard]] codec::sparse::Extent extent(Chunk range) const;
  [[nodiscard]] codec::sparse::Format format(std::size_t elements) const;
  // Returns the part of the sent message that has the range of slice `k`, which may be the whole model.
  [[nodiscard]] const codec::sparse::MessageWriter& sent_slice(std::size_t k) const {
    return sent_.slices[sent_.slicing == Slicing::none ? 0 : k];
  }
  [[nodiscard]] Terms own_terms(const OwnMessage& message, float weight);
  void begin_slices(Bytes& out);
  void encode_mean(std::span<std::byte> out);
  void post(long tag, const Message& message, std::span<const std::size_t> ends);
  void read_updates();
  void accumulate_slice();
  void read_means();
  void add_summand(ByteView bytes, const codec::sparse::Extent& extent, float weight);
  void charge(const CodecCost& cost, const codec::sparse::MessageReader& message) const;

  NodeContext& node_;
  RowWeights& rows_;
  const CodecConfig& codec_;
  double own_share_;
  double effective_nodes_;
  std::vector<Chunk> chunks_;
  std::vector<codec::sparse::Extent> slices_;  // by rank, if the schedule may choose them
  Buffer slice_residual_;                      // padded to the same size on all ranks
  bool holds_slice_ = false;                   // the residual may be other than zero
  std::vector<int> others_;
  Outbox outbox_;
  OwnMessage next_, sent_;
  std::vector<tacit_sparse_term> own_terms_, mean_terms_;
  bool has_loaded_mean_ = false;  // the next message has its mean already

  Request request_;
  std::size_t sent_slot_ = 0;       // of the outbox
  std::vector<std::size_t> sizes_;  // of the other ranks' messages
  std::vector<Message> messages_;   // by rank
  long step_ = 0;
  bool is_second_pass_ = false;
  std::span<double> scalars_;
  double posted_s_ = 0, received_s_ = 0, confirmed_s_ = 0;
  std::vector<Summand> summands_;  // by rank: updates, or the means of the slices
  std::vector<Bytes> loaded_;      // their bytes, if they come from a checkpoint
};

}  // namespace tacit
