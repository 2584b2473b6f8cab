#pragma once

#include "method/average.h"
#include "method/compressed_all_reduce.h"

namespace tacit {

// Averages the model, or one fragment of it, with any codec, and applies the outer optimizer. One pass over
// the fragment fills the all-reduce's buffer, and a second one applies the result.
class AveragingRound final : public GlobalAverage {
 public:
  AveragingRound(NodeContext& node, AverageScalars& scalars);

  void send(Buffer snapshot) override;
  bool receive() override { return !all_reduce().next_pass(); }
  void apply() override;
  void discard() override;
  void roll_back() override;
  // Resets the inner optimizer's state if an aborted all-reduce may have overwritten part of it.
  void abort_inner_state();

  void serialize(Archive& archive) override;
  void serialize_round(Archive& archive, const InFlight& round) override;

 private:
  [[nodiscard]] Chunk range() const { return node_.fragments[fragment_].range(); }
  [[nodiscard]] CompressedAllReduce& all_reduce() { return is_exact_ ? exact_ : compressed_[fragment_]; }
  [[nodiscard]] bool sends_difference() const { return node_.method.averages_differences() && !is_exact_; }
  // Return the all-reduce's buffer, and the part of the snapshot, that correspond to a chunk of the model.
  [[nodiscard]] Buffer averaged(Chunk chunk) const;
  [[nodiscard]] Buffer snapshot(Chunk chunk) const { return chunk.relative_to(range()).of(snapshot_); }
  void stage(Chunk chunk, Buffer model);
  [[nodiscard]] AllReduceInput input(long step);
  void track_displacement(Chunk chunk, float sign, Buffer model);
  void send_inner_state();
  void apply_inner_state();
  void apply_outer(Chunk chunk, Buffer average);
  void update_model(Chunk chunk, Buffer average, Buffer x);

  NodeContext& node_;
  AverageScalars& scalars_;
  Outbox outbox_;
  CompressedAllReduce exact_;
  std::vector<CompressedAllReduce> compressed_;  // by fragment

  // The open round.
  std::size_t fragment_ = 0;
  bool is_exact_ = false;  // bypasses the codec
  Buffer snapshot_;        // empty in a blocking round
  Request inner_state_;    // never open in a delayed round; see check()
};

}  // namespace tacit
