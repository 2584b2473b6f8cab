#pragma once

#include "method/compressed_all_reduce.h"
#include "method/storage_rounds.h"

namespace tacit {

// Validates the local gradient and all-reduces it, over all nodes or within the node's group. A step calls
// check(), open() and then close() until it returns true.
class GradientRound {
 public:
  explicit GradientRound(NodeContext& node);

  // See Node::overlaps_gradients() and Node::gradients_ready().
  [[nodiscard]] bool overlaps() const;
  void send_ready(long step, std::size_t first);

  // Sets the node's votes, and zeroes a gradient that is missing or not finite.
  void check();
  void open();
  bool close();
  // Rolls back the residual after a membership change. Returns true if the step must be recomputed.
  bool abort();

  [[nodiscard]] bool must_wait() const { return status_.sent_in(node_.phase); }
  // Returns whether the current step has a gradient to apply.
  [[nodiscard]] bool usable() const { return usable_; }
  // Returns whether the current step averages gradients over all nodes.
  [[nodiscard]] bool is_global() const { return is_global_; }

  void serialize_lr(Archive& archive);
  void serialize_compressor(Archive& archive);

 private:
  [[nodiscard]] bool reads_gradient() const;
  [[nodiscard]] const CodecConfig& global_codec() const {
    return node_.method.gradient_codec(node_.rounds.due);
  }
  // Returns whether the current step's gradient stays in the storage.
  [[nodiscard]] bool is_in_storage() const { return is_global_ && stored_.supports(global_codec()); }
  [[nodiscard]] bool is_finite();
  [[nodiscard]] Buffer unsent() { return compressed_.dense().unsent(node_.buffers.gradient); }
  [[nodiscard]] CompressedAllReduce& all_reduce();
  [[nodiscard]] AllReduceInput input(double weight);

  NodeContext& node_;
  Outbox outbox_;
  CompressedAllReduce compressed_, exact_;
  StorageGradients stored_;
  RoundStatus status_;
  // Summed over nodes: 1 if the gradient is usable, the packed Votes, and the estimator term for the fraction
  // of a step spent waiting.
  std::array<double, 4> scalars_{};
  bool usable_ = true, is_global_ = false;
  bool awaits_result_ = false;  // unlike status_.open, set before the first bucket is sent
  // The clamped learning rate, now and when the residual was last written.
  double lr_ = 0, residual_lr_ = 0;
};

}  // namespace tacit
