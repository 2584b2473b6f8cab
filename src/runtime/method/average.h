// What the two kinds of global model average have in common.
#pragma once

#include <array>

#include "method/node_context.h"
#include "method/update_scale.h"

namespace tacit {

// A global average of the model. A blocking round runs its three stages in one step, and DelayedRound spreads
// them over several. At most one round is open at a time.
class GlobalAverage {
 public:
  virtual ~GlobalAverage() = default;

  // Sends the model. A delayed round may keep a copy of it in `snapshot` until it has been applied.
  virtual void send(Buffer snapshot) = 0;
  // Waits for the current pass. Returns false if it has sent another; call it again in the next phase.
  virtual bool receive() = 0;
  // Updates the model. It does not communicate, so a lost peer cannot leave the model partly updated.
  virtual void apply() = 0;
  // Drops a received round instead of applying it, and all updates that this node holds for other nodes.
  virtual void discard() = 0;
  // Ensures that the next round sends this round's update again, after a membership change has aborted it.
  virtual void roll_back() = 0;

  // Serializes the state between rounds.
  virtual void serialize(Archive& archive) = 0;
  struct InFlight {
    long sent_step;
    bool received;
    Buffer snapshot;
  };
  // Serializes a delayed round. Loading one that had not been received sends it again.
  virtual void serialize_round(Archive& archive, const InFlight& round) = 0;
};

// The scalars that are summed with a global average: votes, and the statistics that schedules adapt to.
class AverageScalars {
 public:
  // The cost of a round on this node. The next round shares it.
  struct Cost {
    double bytes = 0, received_s = 0, confirmed_s = 0, codec_s = 0;
  };

  explicit AverageScalars(NodeContext& node);

  // Returns this node's weight in the next round, and in the open one.
  [[nodiscard]] double next_weight() const;
  [[nodiscard]] double weight() const { return weight_; }
  [[nodiscard]] const UpdateScale& scale() const { return scale_; }

  // Collects the scalars of a new round. Of `update`, a method without `rescale` needs only the squared norm,
  // and only if its schedule measures the consensus distance.
  void open(const UpdateScale::Update& update);
  // Returns the scalars, which the all-reduce replaces with their sums.
  [[nodiscard]] std::span<double> values() { return {sums_.data(), node_.method.average_scalars()}; }
  // Returns whether the sums show that the training script has made its last update on all ranks.
  [[nodiscard]] bool is_idle() const;
  // Returns the mean of the squared norms that the nodes have passed to open(), once the sums have arrived.
  [[nodiscard]] double mean_squared_norm() const;
  // Passes the sums to the node and the schedule, which may need the models' mean squared distance from their
  // average.
  void close(double consensus_distance);
  // Returns the work in an aborted round to the node, so that the next round counts it.
  void roll_back();

  void serialize(Archive& archive);
  // Serializes the state that is identical on all nodes.
  void serialize_common(Archive& archive);
  // Serializes the scalars of a delayed round.
  void serialize_round(Archive& archive, bool received);

  Cost cost;  // of the open round

 private:
  // MethodConfig::average_scalars() of these are sent.
  enum Scalar : unsigned char {
    votes_a,
    votes_b,
    losses,
    batches,
    distance,
    compute_s,
    wait_s,
    // With `adapts_to_link`, a sum and two terms of extremes.h take the place of the last three.
    reserved_term = distance,
    step_term = compute_s,
    codec_term = wait_s,
    received_term,
    confirmed_term,
    first_of_scale,
  };
  using Scalars = std::array<double, first_of_scale + UpdateScale::scalars>;

  [[nodiscard]] std::span<double> scale_scalars() {
    return std::span(sums_).subspan(first_of_scale, UpdateScale::scalars);
  }
  [[nodiscard]] Votes vote_totals() const { return Votes::unpack(sums_[votes_a], sums_[votes_b]); }
  [[nodiscard]] AverageStats statistics(double consensus_distance) const;
  [[nodiscard]] RoundTimes shared_times() const;
  void share_times(const PeriodStats& stats);
  void update_scale();

  NodeContext& node_;
  UpdateScale scale_;
  double shared_bytes_ = 0;  // of the round whose cost the open round shares
  double weight_ = 1;
  Scalars sums_{}, sent_{};
  long long unapplied_samples_ = 0;  // in the open round
};

}  // namespace tacit
