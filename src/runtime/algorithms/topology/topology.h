// Gossip topologies. A graph is a pure function of (round, node) and never communicates.
#pragma once

#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "base/registry.h"

namespace tacit {

// One row of the mixing matrix W: x_node = self * x_node + sum of weights[k] * x_from[k]. Peers are distinct,
// sorted by rank, and exclude the node itself.
struct Neighbors {
  std::vector<int> to, from;
  std::vector<float> weights;  // parallel to `from`
  float self = 1;

  void clear() {
    to.clear();
    from.clear();
    weights.clear();
    self = 1;
  }
};

// Which sums of W are one in every round.
enum class Stochasticity : unsigned char {
  doubly,   // rows and columns, so gossip preserves the mean
  columns,  // only columns, so push-sum tracks a weight alongside the parameters
};

// A topology instantiated for a number of nodes. In any round, i receives from j if and only if j sends to i.
class Graph {
 public:
  virtual ~Graph() = default;
  // Overwrites `out` with the node's row. Does not allocate once its vectors are large enough.
  virtual void at(long round, int node, Neighbors& out) const = 0;
  // Returns the weights of `at` before rounding to float, with the self-weight last. For analysis; may
  // allocate.
  [[nodiscard]] virtual std::vector<double> exact_weights(long round, int node) const;
  // Returns the number of rounds after which W repeats, or 0 if it is resampled every round.
  [[nodiscard]] virtual long period() const { return 1; }
  [[nodiscard]] virtual Stochasticity stochasticity() const { return Stochasticity::doubly; }
  // Returns a hash of all rounds, if the graph stores them.
  [[nodiscard]] virtual std::uint64_t fingerprint() const { return 0; }
};

// The configuration of a topology.
class TopologyConfig {
 public:
  virtual ~TopologyConfig() = default;
  // Returns an error message, with valid alternatives, if this number of nodes is unsupported.
  [[nodiscard]] virtual std::optional<std::string> validate(int nodes) const;
  // Returns a warning if this number of nodes is valid but probably unintended, such as a prime for a grid.
  [[nodiscard]] virtual std::optional<std::string> warning(int /*nodes*/) const { return std::nullopt; }
  // Builds the graph. Throws RuntimeError if `nodes` is unsupported. A single node always gives W = [1].
  [[nodiscard]] std::unique_ptr<Graph> build(int nodes) const;
  // Returns whether W is the same in every round.
  [[nodiscard]] virtual bool is_static(int /*nodes*/) const { return true; }
  // Returns whether a user has defined it, so that the nodes must compare their graphs.
  [[nodiscard]] virtual bool is_extension() const { return false; }

 private:
  // Builds the graph for a supported number of nodes.
  [[nodiscard]] virtual std::unique_ptr<Graph> make_graph(int nodes) const = 0;
};

const Registry<TopologyConfig>& topologies();

}  // namespace tacit
