// The global rounds whose vectors stay in a training script's tensors; see tacit_operation.
#pragma once

#include "method/average.h"

namespace tacit {

// Sums a round's scalars and the nodes' weights through the engine. It precedes the storage's transfer, so a
// node that is missing or has failed is noticed by the engine, whose errors name it.
class WeightedScalars {
 public:
  explicit WeightedScalars(NodeContext& node) : node_(node) {}

  // `scalars` and `averaged` must stay valid until close() has replaced them.
  void open(Channel channel, std::span<double> scalars, double weight, Buffer averaged = {});
  // Returns this node's weight relative to the mean weight, or nothing if all weights are 0.
  std::optional<double> close();

 private:
  NodeContext& node_;
  std::span<double> scalars_;
  double weight_ = 0;
  std::vector<double> sums_;  // of the scalars, and then of the weights
  Request request_;
};

// A blocking average of the model, which the storage transfers. A failure ends the run, so there is nothing
// to roll back.
class StorageAverage final : public GlobalAverage {
 public:
  StorageAverage(NodeContext& node, AverageScalars& scalars) : node_(node), scalars_(scalars), sums_(node) {}

  void send(Buffer snapshot) override;
  bool receive() override;
  void apply() override;
  void discard() override {}
  void roll_back() override {}
  void serialize(Archive& /*archive*/) override {}
  void serialize_round(Archive& /*archive*/, const InFlight& /*round*/) override {}

 private:
  NodeContext& node_;
  AverageScalars& scalars_;
  WeightedScalars sums_;
  std::array<double, 2> distances_{};  // their sum, and the number of nodes in it
  Request distances_request_;
};

// An all-reduce of gradients that stay in the storage: A2SGD's shift, or a dense average that the storage
// transfers. A step calls measure() if it has a gradient, open(), close(), and apply() unless it is skipped.
class StorageGradients {
 public:
  explicit StorageGradients(NodeContext& node) : node_(node), sums_(node) {}

  // Returns whether a storage can run an all-reduce with this codec.
  [[nodiscard]] bool supports(const CodecConfig& codec) const;
  // Returns whether the gradient is finite.
  bool measure();
  // See WeightedScalars.
  void open(const CodecConfig& codec, std::span<double> scalars, double weight);
  void close() { relative_weight_ = sums_.close(); }
  void apply();

 private:
  NodeContext& node_;
  WeightedScalars sums_;
  std::optional<codec::TwoMeans> rule_;  // of the open round
  kernels::SignSums own_sums_;
  codec::TwoMeans::Message own_means_{}, means_{};
  std::optional<double> relative_weight_;
};

}  // namespace tacit
