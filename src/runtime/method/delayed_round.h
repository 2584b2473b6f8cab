#pragma once

#include "method/average.h"
#include "method/gossip_round.h"

namespace tacit {

// Runs a gossip round or an average while training continues (the recipe's `delay`). At most one round is in
// flight.
class DelayedRound {
 public:
  DelayedRound(NodeContext& node, GossipRound& gossip, GlobalAverage& average, AverageScalars& scalars)
      : node_(node), gossip_(gossip), average_(average), scalars_(scalars) {}

  // Sends the model in the round that the current step opens.
  void send();
  // Waits for the round in flight, if any. Receiving early does not change the result.
  void receive();
  // Receives the round and applies it to the model.
  void apply();
  // Receives the round in flight, if any, and drops its result.
  void discard();

  [[nodiscard]] bool must_wait() const { return status_.sent_in(node_.phase); }
  [[nodiscard]] bool is_average() const { return status_.open && kind_ == RoundType::average; }

  // A round that was saved before it was received is sent again on loading, which all nodes must do together.
  void serialize(Archive& archive);

 private:
  // Gossip alternates between two snapshots, because slower nodes may still be reading the previous one.
  [[nodiscard]] std::size_t slot() const { return static_cast<std::size_t>(count_ % 2); }
  [[nodiscard]] Buffer snapshot() const;

  NodeContext& node_;
  GossipRound& gossip_;
  GlobalAverage& average_;
  AverageScalars& scalars_;
  RoundStatus status_;
  RoundType kind_ = RoundType::none;
  bool received_ = false;
  long count_ = 0;  // rounds sent so far
  double sent_mass_ = 1, received_mass_ = 1;
};

}  // namespace tacit
