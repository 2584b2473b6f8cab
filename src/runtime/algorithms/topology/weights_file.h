// Parser for user-defined mixing matrices.
#pragma once

#include <string_view>
#include <vector>

#include "algorithms/topology/fixed.h"

namespace tacit::topology {

struct MixingWeights {
  int nodes = 0;
  std::vector<Link> links;  // nonzero off-diagonal entries; the diagonal completes each column to one
  Stochasticity stochasticity = Stochasticity::doubly;
};

// Parses whitespace-separated weights in [0, 1], ignoring empty lines and # comments, in one of two formats:
// * Dense: n lines of n weights. Row i holds the weights that node i applies to each node's model.
// * Sparse: one line "i j weight" per nonzero entry, including the diagonal, with nodes numbered from 0.
// Three lines of three values are dense. Columns, and for gossip also rows, must sum to one within 5e-6, so
// six digits suffice. If only the columns do, W uses push-sum. Throws RuntimeError with `name` and the
// offending line, row or column.
MixingWeights parse_weights(std::string_view text, std::string_view name);

}  // namespace tacit::topology
