#pragma once

#include "method/averaging_round.h"
#include "method/gossip_round.h"

namespace tacit {

// Runs a gossip or averaging round on a snapshot of the model while training continues (the recipe's
// `delay`). At most one round is in flight.
class DelayedRound {
 public:
  DelayedRound(NodeContext& node, GossipRound& gossip, AveragingRound& averaging)
      : node_(node), gossip_(gossip), averaging_(averaging) {}

  // Takes a snapshot and sends it in the round that the current step opens.
  void send();
  // Waits for the round in flight, if any, and leaves its result in the receive buffer. Receiving early does
  // not change the result.
  void receive();
  // Receives the round and applies it to the model.
  void apply();
  // Receives the round in flight, if any, and drops its result.
  void discard();

  [[nodiscard]] bool must_wait() const { return status_.sent_in(node_.phase); }
  [[nodiscard]] bool is_average() const { return status_.open && kind_ == RoundType::average; }
  // Returns whether the engine may still write to the receive buffer.
  [[nodiscard]] bool is_receiving() const { return status_.open && !received_; }
  [[nodiscard]] Buffer snapshot() const { return node_.buffers.snapshots[slot()]; }
  // Returns a model-sized buffer that an averaging round does not use.
  [[nodiscard]] Buffer spare() const { return node_.buffers.snapshots[1 - slot()]; }

  // A round that was saved before it was received is sent again on loading, which all nodes must do together.
  void serialize(Archive& archive);

 private:
  // The two snapshots alternate, because slower nodes may still be reading the previous one.
  [[nodiscard]] std::size_t slot() const { return static_cast<std::size_t>(count_ % 2); }

  NodeContext& node_;
  GossipRound& gossip_;
  AveragingRound& averaging_;
  RoundStatus status_;
  RoundType kind_ = RoundType::none;
  bool received_ = false;
  long count_ = 0;  // rounds sent so far
  double sent_mass_ = 1, received_mass_ = 1;
};

}  // namespace tacit
