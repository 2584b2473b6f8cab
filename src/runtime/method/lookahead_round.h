#pragma once

#include "method/average.h"
#include "method/sparse_all_reduce.h"

namespace tacit {

// The round of `auto` and of delay_correction = "lookahead": all nodes add the mean of their sparse updates
// to a shared model, the anchor. See "The update rule" in docs/concepts/schedules.md.
//
// While a round is in flight, a node trains from the anchor plus multiples of its own message and residual.
// That model can be computed again, so the round needs no snapshot, and its only model-sized state is the
// anchor and the residual. Applying one round and sending the next is a single pass over these and the
// parameters.
//
// A site's storage may hold the anchor and the residual. It then runs the passes; see tacit_pass.
class LookaheadRound final : public Average {
 public:
  LookaheadRound(NodeContext& node, AverageScalars& scalars);

  // Also checks the update, because only this pass knows its norm.
  void send(Buffer snapshot) override;
  bool receive() override;
  // If this step also sends a round, the update of the model is left to send().
  void apply() override;
  void discard() override;
  // Moves the lost message from the model back to the residual. Does nothing if no round is open.
  void roll_back() override;
  // Reports that the model has been replaced with the anchor, and so no longer contains the sent message.
  void drop_lookahead() { lookahead_ = 0; }

  void serialize(Archive& archive) override;
  // Serializes the state that outlasts a membership change.
  void serialize_local(Archive& archive);
  void serialize_round(Archive& archive, const InFlight& round) override;

 private:
  // The weights of a pass that takes the update; see TACIT_PASS_SEND. With a `lookahead` of 0, it does not
  // encode.
  struct Weights {
    float factor, decay, share, lookahead, lead = 0;
  };

  void begin_message();
  [[nodiscard]] float speed() const { return peak_speed_ > 0 ? static_cast<float>(peak_speed_) : 1; }
  [[nodiscard]] float planned_freshness() const;
  [[nodiscard]] float planned_reliance() const;
  [[nodiscard]] float planned_lookahead() const;
  [[nodiscard]] float planned_lead() const;
  void commit_update();
  [[nodiscard]] double joining_bits();
  void commit_sparse_update(double bits);
  [[nodiscard]] UpdateScale::Update take_update(Weights weights);
  [[nodiscard]] bool accepts(const UpdateScale::Update& update);
  [[nodiscard]] double anchor_squared_norm();
  [[nodiscard]] tacit_pass make_pass(tacit_pass_kind kind, SparseAllReduce::Terms own = {},
                                     SparseAllReduce::Terms mean = {}) const;
  tacit_pass run_in_storage(tacit_pass pass) const;
  [[nodiscard]] Change change_of(const Parameters::Visit& visit);
  void keep_only_change(const Parameters::Visit& visit);
  [[nodiscard]] double run_on_parameters(const tacit_pass& pass);
  [[nodiscard]] bool measures_update() const;
  void measure_decay_speed(double squared_update);
  void apply_mean();
  // Returns the time that this node has spent on anything but waiting.
  [[nodiscard]] double busy_s() const { return node_.engine.now() - node_.engine.traffic().waited_s; }

  NodeContext& node_;
  AverageScalars& scalars_;
  RowWeights rows_;
  SparseAllReduce all_reduce_;
  bool is_local_ = false;   // the open round is that of a site on its own
  bool withholds_ = false;  // such rounds have left some of their updates in the residual
  double committed_s_ = 0;  // when the last of them began
  bool is_delayed_ = false;
  double lookahead_ = 0;    // the multiple of the sent message that the model contains
  double share_ = 0;        // and that of the residual, unless `lookahead_` is 0
  double decay_speed_ = 1;  // of the residual, relative to the codec's
  double peak_speed_ = 0;   // the largest decay speed that has been measured
  bool has_mean_ = false;   // apply() has left the update to send()
  bool has_begun_ = false;  // the next message has been allocated
};

}  // namespace tacit
