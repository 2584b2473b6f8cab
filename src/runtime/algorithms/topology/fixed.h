// Building blocks for static topologies, whose W is the same in every round.
#pragma once

#include <compare>
#include <memory>
#include <vector>

#include "algorithms/topology/topology.h"

namespace tacit::topology {

// A directed edge: node `to` applies `weight` to the model it receives from node `from`.
struct Link {
  int to, from;
  double weight;
  auto operator<=>(const Link&) const = default;
};

// Builds a graph from distinct links without self-loops. Each self-weight makes its column sum to one after
// rounding, so the mean (or the push-sum total) does not drift.
std::unique_ptr<Graph> weighted_graph(int nodes, std::vector<Link> links,
                                      Stochasticity stochasticity = Stochasticity::doubly);

// An undirected edge.
struct Edge {
  int a, b;
  auto operator<=>(const Edge&) const = default;
};

// Builds a graph with Metropolis-Hastings weights, w_ij = 1 / (1 + max(degree_i, degree_j)). Ignores
// self-loops and duplicate edges.
std::unique_ptr<Graph> metropolis_graph(int nodes, std::vector<Edge> edges);

// Returns whether the graph of round 0 is strongly connected.
bool is_connected(const Graph& graph, int nodes);

// The most nearly square grid with `nodes` cells: `rows` is the largest divisor that is at most the square
// root. A prime gives one row.
struct Rectangle {
  explicit Rectangle(int nodes);
  int rows = 1, columns = 1;
};

}  // namespace tacit::topology
