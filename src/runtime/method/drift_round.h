#pragma once

#include <optional>

#include "method/node_context.h"

namespace tacit {

// Estimates how far the models have drifted apart since the last global average (FDA). The schedule receives
// the estimate one step later.
class DriftRound {
 public:
  explicit DriftRound(NodeContext& node) : node_(node) {}

  void open();
  // Waits for the estimate, an upper bound on the consensus distance. Returns nullopt if no round is open.
  std::optional<double> close();
  [[nodiscard]] bool must_wait() const { return round_.status.sent_in(node_.phase); }
  void serialize(Archive& archive);

 private:
  NodeContext& node_;
  ScalarRound round_;
};

}  // namespace tacit
