#pragma once

#include "method/compressed_all_reduce.h"
#include "method/node_context.h"

namespace tacit {

// Averages the model, or one fragment of it, over all nodes and applies the outer optimizer. A round has
// three stages: send(), receive() and apply(). open() and close() run them as a blocking round, and
// DelayedRound spreads them over several steps. At most one round is open at a time.
class AveragingRound {
 public:
  explicit AveragingRound(NodeContext& node);

  // Returns this node's weight in the next round.
  [[nodiscard]] double weight() const;

  void open();
  // Returns false if the codec has sent another pass; call it again in the next phase.
  bool close();

  // Encodes and sends `model`, which must stay untouched until the all-reduce has overwritten it.
  void send(Buffer model);
  // Waits for the current pass and decodes it. Returns false if the codec has sent another pass.
  bool receive() { return !all_reduce().next_pass(); }
  // Turns the result of the all-reduce into the new global model, in place.
  void apply(Buffer average);
  // Blends the global model in the receive buffer into the local model, as the recipe's `merge` specifies.
  void merge();

  // Restores the residual after a membership change has aborted the round that sent `model`.
  void roll_back(Buffer model);
  // Resets the inner optimizer's state if an aborted all-reduce may have overwritten part of it.
  void abort_inner_state();

  void serialize(Archive& archive);
  // Serializes a delayed round, or placeholders unless `in_flight`.
  void serialize_round(Archive& archive, bool in_flight, bool received);
  // Saves the message of a round that was sent in `step` but not received, or loads it and sends it again.
  void serialize_message(Archive& archive, long step);

 private:
  // Indices of the piggybacked scalars. Method::average_scalars() of them are sent.
  enum Scalar : unsigned char { votes_a, votes_b, losses, batches, distance, compute_s, wait_s, wait_term };
  using Scalars = std::array<double, wait_term + 1>;

  [[nodiscard]] const Fragment& fragment() const { return node_.fragments[fragment_]; }
  [[nodiscard]] CompressedAllReduce& all_reduce() { return is_exact_ ? exact_ : compressed_[fragment_]; }
  [[nodiscard]] bool sends_difference() const { return node_.method.averages_differences() && !is_exact_; }
  [[nodiscard]] bool works_on_copy() const { return node_.method.recipe.merge > 0 || node_.config.elastic; }
  [[nodiscard]] AllReduceInput prepare_input(Buffer model, long step);
  [[nodiscard]] AverageStats statistics(Buffer average) const;
  void track_displacement(float sign);
  void send_inner_state();
  void apply_inner_state();
  void apply_outer(Buffer average);

  NodeContext& node_;
  Outbox outbox_;
  CompressedAllReduce exact_;
  std::vector<CompressedAllReduce> compressed_;  // by fragment

  // The open round.
  std::size_t fragment_ = 0;
  bool is_exact_ = false;  // bypasses the codec
  double weight_ = 1;
  Scalars sums_{}, sent_scalars_{};
  Request inner_state_;  // never open in a delayed round; see check()
};

}  // namespace tacit
