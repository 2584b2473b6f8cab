#pragma once

#include "method/compressed_all_reduce.h"
#include "method/node_context.h"
#include "method/update_scale.h"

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
  bool receive();
  // Replaces the local model with a prediction of the shared model, after sending a round that stays in
  // flight for `steps`.
  void look_ahead(long steps);
  // Turns the result of the all-reduce into the new global model, in place.
  void apply(Buffer average);
  // Blends the global model in the receive buffer into the local model, as the recipe's `merge` specifies.
  void merge();

  // Restores the residual after a membership change has aborted the round that sent `model`.
  void roll_back(Buffer model);
  // Drops the updates that this node has received for its slice and not yet passed on.
  void clear_residual() {
    for (CompressedAllReduce& all_reduce : compressed_) all_reduce.clear_residual();
  }
  // Resets the inner optimizer's state if an aborted all-reduce may have overwritten part of it.
  void abort_inner_state();

  void serialize(Archive& archive);
  // Serializes the state that is identical on all nodes.
  void serialize_common(Archive& archive);
  // Serializes a delayed round, or placeholders unless `in_flight`.
  void serialize_round(Archive& archive, bool in_flight, bool received);
  // Saves the message of a round that was sent in `step` but not received, or loads it and sends it again.
  void serialize_message(Archive& archive, long step);

 private:
  // Indices of the piggybacked scalars. Method::average_scalars() of them are sent.
  enum Scalar : unsigned char {
    votes_a,
    votes_b,
    losses,
    batches,
    distance,
    compute_s,
    wait_s,
    // With `adapts_to_link`, terms of extremes.h take the place of the two times.
    step_term = compute_s,
    codec_term = wait_s,
    shortest_term,
    longest_term,
    first_of_scale
  };
  using Scalars = std::array<double, first_of_scale + UpdateScale::scalars>;

  // The cost of a round on this node. The next round shares it.
  struct Cost {
    double bytes = 0, transfer_s = 0, codec_s = 0;
  };

  [[nodiscard]] const Fragment& fragment() const { return node_.fragments[fragment_]; }
  [[nodiscard]] CompressedAllReduce& all_reduce() { return is_exact_ ? exact_ : compressed_[fragment_]; }
  [[nodiscard]] bool sends_difference() const { return node_.method.averages_differences() && !is_exact_; }
  [[nodiscard]] bool works_on_copy() const { return node_.method.recipe.merge > 0 || node_.config.elastic; }
  [[nodiscard]] AllReduceInput prepare_input(Buffer model, long step);
  [[nodiscard]] AverageStats statistics(Buffer average) const;
  [[nodiscard]] RoundTimes shared_times() const;
  void share_times(const PeriodStats& stats);
  void update_scale();
  // Returns the time that this node has spent on anything but waiting.
  [[nodiscard]] double busy_s() const { return node_.engine.now() - node_.engine.traffic().waited_s; }
  void track_displacement(float sign);
  void send_inner_state();
  void apply_inner_state();
  void apply_outer(Buffer average);

  NodeContext& node_;
  Outbox outbox_;
  CompressedAllReduce exact_;
  std::vector<CompressedAllReduce> compressed_;  // by fragment
  UpdateScale scale_;
  Cost cost_;
  double shared_bytes_ = 0;  // of the round whose cost the open round shares

  // The open round.
  std::size_t fragment_ = 0;
  bool is_exact_ = false;  // bypasses the codec
  double weight_ = 1;
  float factor_ = 1;  // by which the update was scaled
  Scalars sums_{}, sent_scalars_{};
  Request inner_state_;  // never open in a delayed round; see check()
};

}  // namespace tacit
