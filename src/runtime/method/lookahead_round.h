#pragma once

#include <optional>

#include "method/average.h"
#include "method/sparse_all_reduce.h"
#include "method/update_samples.h"

namespace tacit {

// The round of `auto` and of delay_correction = "lookahead": all nodes add the mean of their sparse updates
// to a shared model. See docs/concepts/update-rule.md.
//
// While a round is in flight, a node trains from an estimate of its result: the shared model plus a drift.
// Applying one round and sending the next is a single pass over the parameters, the shared model, the drift
// and the residual.
//
// In a PyTorch job, the front end holds those vectors and runs the passes (`run_in_storage`; see tacit_pass).
// For all other callers, this class does (`run_on_parameters`).
class LookaheadRound final : public GlobalAverage {
 public:
  LookaheadRound(NodeContext& node, AverageScalars& scalars);

  // Also checks the update, because only this pass knows its norm.
  void send(Buffer snapshot) override;
  bool receive() override;
  // If this step also sends a round, the update of the model is left to send().
  void apply() override;
  void discard() override;
  // Returns the lost message to the residual, and removes the drift. Does nothing if no round is open.
  void roll_back() override;
  // Reports that the model has been replaced with the shared model.
  void clear_drift() const;
  // See UpdateScale::length_ratio().
  [[nodiscard]] double length_ratio() const;

  void serialize(Archive& archive) override;
  // Serializes the state that outlasts a membership change.
  void serialize_local(Archive& archive);
  void serialize_round(Archive& archive, const InFlight& round) override;

 private:
  // The coefficients of TACIT_PASS_SEND. The defaults only move the change to the residual.
  struct Coefficients {
    float factor = 1, decay = 1, lead = 0, share = 0, keep = 0;
    std::optional<float> lookahead = std::nullopt;  // of the own message, if one is encoded
  };

  void begin_message();
  [[nodiscard]] Coefficients planned_coefficients() const;
  void end_synchronous_training();
  [[nodiscard]] UpdateScale::Update take_update(Coefficients coefficients);
  [[nodiscard]] bool check_or_discard(const UpdateScale::Update& update);
  void discard_update();
  [[nodiscard]] double shared_model_squared_norm();
  [[nodiscard]] tacit_pass make_pass(tacit_pass_kind kind, SparseAllReduce::Terms own = {},
                                     SparseAllReduce::Terms mean = {}) const;
  void set_weight_decays(tacit_pass& pass, bool applies_mean) const;
  tacit_pass run_in_storage(tacit_pass pass);
  [[nodiscard]] unsigned short* drift_of(Chunk chunk) const;
  void load_start(Chunk chunk, Buffer start) const;
  void keep_only_change(const Parameters::Visit& visit) const;
  [[nodiscard]] double run_on_parameters(const tacit_pass& pass);
  void apply_mean();
  // Returns the time that this node has spent on anything but waiting.
  [[nodiscard]] double busy_s() const {
    return node_.engine.now() - node_.engine.traffic().waited_s - queued_s_;
  }

  NodeContext& node_;
  AverageScalars& scalars_;
  UpdateSamples samples_;
  RowWeights rows_;
  SparseAllReduce all_reduce_;
  bool ends_synchronous_training_ = false;  // the open round does so, and sends nothing
  double queued_s_ = 0;                     // the total time that passes have waited for a device
  bool is_delayed_ = false;
  bool is_sent_ = false;            // a message has left the residual, and has not reached the shared model
  bool has_deferred_mean_ = false;  // the next call of send() must first apply the received mean
  bool has_begun_ = false;          // the next message has been allocated
};

}  // namespace tacit
