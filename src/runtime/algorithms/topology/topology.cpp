#include "algorithms/topology/topology.h"

#include <bit>

#include "algorithms/topology/factories.h"
#include "algorithms/topology/fixed.h"
#include "algorithms/topology/linked.h"
#include "base/key.h"

namespace tacit {

std::vector<double> Graph::exact_weights(long round, int node) const {
  Neighbors row;
  at(round, node, row);
  std::vector<double> weights(row.weights.begin(), row.weights.end());
  weights.push_back(row.self);
  return weights;
}

std::optional<std::string> TopologyConfig::validate(int nodes) const {
  if (nodes >= 1) return std::nullopt;
  return fmt::format("a topology needs at least 1 node, got {}", nodes);
}

std::unique_ptr<Graph> TopologyConfig::build(int nodes) const {
  if (const auto reason = validate(nodes)) throw RuntimeError(*reason);
  return make_graph(nodes);
}

namespace topology {
namespace {

using Edges = std::vector<Edge>;

// Returns a `Host` for the links that a `Definition` lists.
template <class Definition, class Host = Linked>
std::unique_ptr<TopologyConfig> linked(Args& args) {
  return std::make_unique<Host>(args.owner(), std::make_unique<Definition>());
}

// A symmetric topology with Metropolis-Hastings weights.
class Undirected : public extension::TopologyRule {
  std::vector<Link> links(int nodes, long /*round*/) const final {
    return extension::metropolis(nodes, edges(nodes));
  }
  [[nodiscard]] virtual Edges edges(int nodes) const = 0;
};

class None final : public Undirected {
  Edges edges(int /*nodes*/) const override { return {}; }
};

class Ring final : public Undirected {
  Edges edges(int nodes) const override {
    Edges edges;
    for (int i = 0; i < nodes; ++i) edges.push_back({i, (i + 1) % nodes});
    return edges;
  }
};

class Star final : public Undirected {
  Edges edges(int nodes) const override {
    Edges edges;
    for (int leaf = 1; leaf < nodes; ++leaf) edges.push_back({0, leaf});
    return edges;
  }
};

// Warns if a prime number of nodes reduces a grid to one row.
template <bool wraps>
class OnRectangle final : public Linked {
 public:
  using Linked::Linked;

  std::optional<std::string> warning(int nodes) const override {
    if (nodes <= 2 || Rectangle(nodes).rows > 1) return std::nullopt;
    const char* const name = wraps ? "torus" : "grid";
    return fmt::format(
        "{}: {} is prime, so the {} degenerates to a {}, which mixes slowly; {} nodes would form a rectangle",
        name, nodes, name, wraps ? "ring" : "line", nodes + 1);
  }
};

// A grid that `wraps` is a torus. Along a side of length 2, both directions then lead to the same node.
template <bool wraps>
class GridTopology final : public Undirected {
  Edges edges(int nodes) const override {
    const auto [rows, columns] = Rectangle(nodes);
    Edges edges;
    for (int i = 0; i < nodes; ++i) {
      const int row = i / columns, column = i % columns;
      if (wraps || column + 1 < columns) edges.push_back({i, row * columns + (column + 1) % columns});
      if (wraps || row + 1 < rows) edges.push_back({i, (row + 1) % rows * columns + column});
    }
    return edges;
  }
};

class OnPowerOfTwo final : public Linked {
 public:
  using Linked::Linked;

  std::optional<std::string> validate(int nodes) const override {
    if (nodes < 1 || std::has_single_bit(static_cast<unsigned>(nodes)))
      return TopologyConfig::validate(nodes);
    const auto below = std::bit_floor(static_cast<unsigned>(nodes));
    return fmt::format("hypercube: the number of nodes must be a power of two, got {}; try {} or {}", nodes,
                       below, 2 * below);
  }
};

class Hypercube final : public Undirected {
  Edges edges(int nodes) const override {
    Edges edges;
    for (int i = 0; i < nodes; ++i) {
      for (int bit = 1; bit < nodes; bit *= 2) edges.push_back({i, i ^ bit});
    }
    return edges;
  }
};

// Node i receives from i - 2^t for all 2^t < n. These nodes are distinct for every n.
class Exponential final : public extension::TopologyRule {
  std::vector<Link> links(int nodes, long /*round*/) const override {
    const int hops = std::bit_width(nodes - 1U);
    std::vector<Link> links;
    for (int i = 0; i < nodes; ++i) {
      for (int t = 0; t < hops; ++t) {
        const long to = (i + (1L << t)) % nodes;
        links.push_back({static_cast<int>(to), i, 1.0 / (hops + 1)});
      }
    }
    return links;
  }
};

// Generates its n * n links on demand.
class CompleteGraph final : public Graph {
 public:
  explicit CompleteGraph(int nodes) : nodes_(nodes), weight_(static_cast<float>(1.0 / nodes)) {
    self_ = static_cast<float>(1.0 - (nodes - 1) * static_cast<double>(weight_));
  }

  void at(long /*round*/, int node, Neighbors& out) const override {
    out.clear();
    for (int peer = 0; peer < nodes_; ++peer) {
      if (peer != node) out.to.push_back(peer);
    }
    out.from = out.to;
    out.weights.assign(out.from.size(), weight_);
    out.self = self_;
  }
  std::vector<double> exact_weights(long /*round*/, int /*node*/) const override {
    return std::vector<double>(nodes_, 1.0 / nodes_);
  }

 private:
  int nodes_;
  float weight_, self_;
};

class Complete final : public TopologyConfig {
  std::unique_ptr<Graph> make_graph(int nodes) const override {
    return std::make_unique<CompleteGraph>(nodes);
  }
};

// In round k, node i receives from i - 2^(k mod L), where L = ceil(log2 n). If n is a power of two, the
// product over one period is exactly J.
class OnePeer final : public extension::TopologyRule {
  long rounds(int nodes) const override { return std::bit_width(nodes - 1U); }
  std::vector<Link> links(int nodes, long round) const override {
    std::vector<Link> links;
    for (int i = 0; i < nodes; ++i) links.push_back({static_cast<int>((i + (1L << round)) % nodes), i, 0.5});
    return links;
  }
};

// Each round samples one pairing from a round-robin tournament, padded with an idle seat if the number of
// nodes is odd. Pairing k matches i and j if i + j = k modulo seats - 1; the last seat takes the unmatched
// node.
class PairsGraph final : public Graph {
 public:
  PairsGraph(int nodes, Key key) : nodes_(nodes), others_(nodes + nodes % 2 - 1), key_(key) {}

  void at(long round, int node, Neighbors& out) const override {
    out.clear();
    const int peer = nodes_ == 1 ? 0 : partner(round, node);
    if (peer == node || peer >= nodes_) return;
    out.to.push_back(peer);
    out.from.push_back(peer);
    out.weights.push_back(0.5F);
    out.self = 0.5F;
  }
  long period() const override { return nodes_ <= 2 ? 1 : 0; }

 private:
  [[nodiscard]] int partner(long round, int node) const {
    const auto pairing = static_cast<int>(key_.at(round).below(others_, 0));
    const auto half = static_cast<int>(long{pairing} * (others_ + 1) / 2 % others_);  // 2 * half = pairing
    if (node == others_) return half;
    return node == half ? others_ : (pairing - node + others_) % others_;
  }

  int nodes_, others_;
  Key key_;
};

class Pairs final : public TopologyConfig {
 public:
  explicit Pairs(Args& args) : seed_(args.integer("seed", 0, "Random seed for the pairings", at_least(0))) {}

  bool is_static(int /*nodes*/) const override { return false; }

 private:
  std::unique_ptr<Graph> make_graph(int nodes) const override {
    return std::make_unique<PairsGraph>(nodes, Key(seed_).at(Purpose::topology));
  }

  long seed_;
};

}  // namespace
}  // namespace topology

const Registry<TopologyConfig>& topologies() {
  using namespace topology;
  static constexpr RegistryEntry<TopologyConfig> items[] = {
      {"none", "No gossip", linked<None>},
      {"complete", "All-to-all; mixes in one round with n - 1 messages per node", make<Complete>},
      {"ring", "The previous and the next node", linked<Ring>},
      {"grid", "Up to four neighbors on a grid that is as square as the number of nodes allows",
       linked<GridTopology<false>, OnRectangle<false>>},
      {"torus", "A grid that wraps around", linked<GridTopology<true>, OnRectangle<true>>},
      {"exponential", "The nodes at distances 1, 2, 4, ..., all in every round", linked<Exponential>},
      {"one_peer",
       "The nodes at distances 1, 2, 4, ..., one per round; averages exactly in k rounds on 2^k nodes",
       linked<OnePeer>},
      {"pairs", "One random partner per round", make<Pairs>},
      {"hypercube", "The nodes whose rank differs in one bit", linked<Hypercube, OnPowerOfTwo>},
      {"star", "Every node is connected to node 0", linked<Star>},
      {"random", "A static random regular graph", make_random},
      {"push", "Random directed edges, resampled every round, with push-sum", make_push},
      {"matcha", "Random matchings of a graph within a communication budget (MATCHA)", make_matcha},
      {"file", "A weighted graph from a text file", make_file},
  };
  static constexpr Registry<TopologyConfig> registry("topology", items, make_extension_topology);
  return registry;
}

}  // namespace tacit
