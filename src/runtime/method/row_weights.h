#pragma once

#include <span>
#include <vector>

#include "method/node_context.h"

namespace tacit {

// The weights of the rows of a node's update, in the embeddings and the output layer.
//
// Adam divides each node's gradient by that node's own second moment. A node that never sees a token or a
// class therefore moves its row as fast as one that does. Weighting the row by sqrt(own moment / mean moment)
// gives all nodes the same denominator, as in synchronous training.
//
// A node's own moments are always current. Those of the others arrive with the rounds, a few rows at a time.
class RowWeights {
 public:
  explicit RowWeights(NodeContext& node);

  // Returns how many scalars accompany a message of the given size.
  static std::size_t scalar_count(const MethodConfig& method, const Layout& layout, double message_bytes);

  // `share` is this node's fraction of the mean.
  [[nodiscard]] std::span<const tacit_rows> matrices(float share);
  // Reads this node's moments from its optimizer. A storage that runs passes does so itself.
  void measure();

  // Returns the scalars to send, which hold one byte for each of the next rows.
  [[nodiscard]] std::span<const double> encode(double message_bytes);
  // Reads these scalars from the end of each rank's message, and moves on to the following rows. `weight_at`
  // is the index of the message's weight.
  void receive(std::span<const Message> messages, std::size_t weight_at);
  void serialize(Archive& archive);

 private:
  NodeContext& node_;
  std::vector<float> own_, others_;  // see tacit_rows
  std::vector<tacit_rows> matrices_;
  std::vector<double> sent_;
  long next_row_ = 0;
};

}  // namespace tacit
