// Building blocks for static topologies, whose W is the same in every round.
#pragma once

#include <memory>
#include <vector>

#include "algorithms/topology/topology.h"

namespace tacit::topology {

using extension::Edge;
using extension::Link;

// Builds a graph from distinct links without self-loops. Each self-weight makes its column sum to one after
// rounding, so the mean (or the push-sum total) does not drift.
std::unique_ptr<Graph> weighted_graph(int nodes, std::vector<Link> links,
                                      Stochasticity stochasticity = Stochasticity::doubly);

// Builds a graph with the weights of extension::metropolis().
std::unique_ptr<Graph> metropolis_graph(int nodes, const std::vector<Edge>& edges);

// Returns whether the graph of round 0 is strongly connected.
bool is_connected(const Graph& graph, int nodes);

// The most nearly square grid with `nodes` cells: `rows` is the largest divisor that is at most the square
// root. A prime gives one row.
struct Rectangle {
  explicit Rectangle(int nodes);
  int rows = 1, columns = 1;
};

}  // namespace tacit::topology
