#pragma once

#include "method/node_context.h"

namespace tacit {

// Checks that the nodes' extensions agree: before the first round, and after each decision of a period rule.
// It overlaps with the computation of a gradient. A method without extensions sends nothing.
class AgreementRound {
 public:
  AgreementRound(NodeContext& node, const Graph& graph);

  // Sends this node's period and fingerprint if they have not been compared since they could last change.
  void open();
  // Throws RuntimeError if the nodes disagree.
  void close();
  [[nodiscard]] bool must_wait() const { return round_.status.sent_in(node_.phase); }

 private:
  NodeContext& node_;
  const std::uint32_t fingerprint_;  // of the graph and the codecs; 0 if none is an extension
  long period_ = 0;                  // that was last sent
  long compared_averages_ = -1;      // the count at that time
  int count_ = 0;
  ScalarRound round_;
};

}  // namespace tacit
