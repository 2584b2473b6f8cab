#include <algorithm>

#include "algorithms/topology/factories.h"
#include "algorithms/topology/fixed.h"
#include "base/key.h"
#include "base/mutex.h"

namespace tacit::topology {
namespace {

// A regular graph randomized by degree-preserving double edge swaps.
class RandomRegularGraph {
 public:
  RandomRegularGraph(int nodes, int degree, Key key) : peers_(nodes), key_(key) {
    for (int i = 0; i < nodes; ++i) {
      for (int hop = 1; hop <= degree / 2; ++hop) add(i, (i + hop) % nodes);
      if (degree % 2 == 1 && i < nodes / 2) add(i, i + nodes / 2);
    }
  }

  // Replaces (a, b) and (c, d) with (a, d) and (c, b), unless that creates a self-loop or a duplicate edge.
  void swap() {
    Edge& edge = sample_edge();
    Edge& other = sample_edge();
    if (key_.bits(counter_++) % 2 == 1) std::swap(other.a, other.b);
    const auto [a, b] = edge;
    const auto [c, d] = other;
    if (a == c || a == d || b == c || b == d || adjacent(a, d) || adjacent(c, b)) return;
    replace(a, b, d);
    replace(b, a, c);
    replace(c, d, b);
    replace(d, c, a);
    edge = {a, d};
    other = {c, b};
  }

  [[nodiscard]] const std::vector<Edge>& edges() const { return edges_; }

 private:
  [[nodiscard]] bool adjacent(int a, int b) const { return std::ranges::count(peers_[a], b) > 0; }

  void add(int a, int b) {
    edges_.push_back({a, b});
    peers_[a].push_back(b);
    peers_[b].push_back(a);
  }

  void replace(int node, int before, int after) { std::ranges::replace(peers_[node], before, after); }

  Edge& sample_edge() { return edges_[key_.below(edges_.size(), counter_++)]; }

  std::vector<Edge> edges_;
  std::vector<std::vector<int>> peers_;
  Key key_;
  std::uint64_t counter_ = 0;
};

class Random final : public TopologyConfig {
 public:
  explicit Random(Args& args)
      : degree_(args.integer("degree", 4, "Number of neighbors per node", between(1, 1e6))),
        seed_(args.integer("seed", 0, "Random seed for the graph", at_least(0))) {}

  std::optional<std::string> validate(int nodes) const override {
    if (nodes <= 1) return TopologyConfig::validate(nodes);
    if (degree_ == 1 && nodes > 2) {
      return fmt::format("random: degree=1 can connect only 2 nodes, got {}; try a larger degree", nodes);
    }
    if (degree_ >= nodes) {
      return fmt::format("random: degree={} needs at least {} nodes, got {}", degree_, degree_ + 1, nodes);
    }
    if (degree_ % 2 == 1 && nodes % 2 == 1) {
      return fmt::format("random: an odd degree={} needs an even number of nodes, got {}; try {}", degree_,
                         nodes, nodes + 1);
    }
    return std::nullopt;
  }

  std::unique_ptr<Graph> make_graph(int nodes) const override {
    if (nodes == 1) return weighted_graph(1, {});
    RandomRegularGraph regular(nodes, degree_, Key(seed_).at(Purpose::topology));
    // Ten swaps per edge randomize the graph. Swapping continues while it is disconnected.
    constexpr std::size_t swaps_per_edge = 10;
    while (true) {
      for (std::size_t i = 0; i < swaps_per_edge * regular.edges().size(); ++i) regular.swap();
      auto graph = metropolis_graph(nodes, regular.edges());
      if (is_connected(*graph, nodes)) return graph;
    }
  }

 private:
  long degree_, seed_;
};

// Finding a node's senders requires sampling all nodes' receivers, so the latest round is cached.
class PushGraph final : public Graph {
 public:
  PushGraph(int nodes, int degree, Key key)
      : nodes_(nodes),
        degree_(degree),
        key_(key),
        weight_(1.0F / static_cast<float>(degree + 1)),
        to_(static_cast<std::size_t>(nodes) * degree),
        from_(to_.size()),
        first_(nodes + 2) {}

  void at(long round, int node, Neighbors& out) const override {
    const MutexLock lock(mutex_);
    if (round_ != round) sample_round(round);
    const auto receivers = to_.begin() + static_cast<long>(node) * degree_;
    out.to.assign(receivers, receivers + degree_);
    out.from.assign(from_.begin() + first_[node], from_.begin() + first_[node + 1]);
    out.weights.assign(out.from.size(), weight_);
    out.self = 1.0F - static_cast<float>(degree_) * weight_;
  }

  long period() const override { return 0; }
  Stochasticity stochasticity() const override { return Stochasticity::columns; }

 private:
  void sample_round(long round) const TACIT_REQUIRES(mutex_) {
    const Key key = key_.at(round);
    for (int sender = 0; sender < nodes_; ++sender) sample_receivers(key.at(sender), sender);
    // Counting sort by receiver. The counts in `first_` are shifted by two and advance as senders are placed.
    std::fill(first_.begin(), first_.end(), 0);
    for (const int receiver : to_) ++first_[receiver + 2];
    for (std::size_t i = 1; i < first_.size(); ++i) first_[i] += first_[i - 1];
    for (std::size_t i = 0; i < to_.size(); ++i) {
      const int slot = first_[to_[i] + 1]++;
      from_[slot] = static_cast<int>(i) / degree_;
    }
    round_ = round;
  }

  // Samples `degree` distinct other nodes uniformly (Floyd's algorithm).
  void sample_receivers(Key key, int sender) const TACIT_REQUIRES(mutex_) {
    const auto begin = to_.begin() + static_cast<long>(sender) * degree_;
    for (int k = 0; k < degree_; ++k) {
      const int last = nodes_ - 1 - degree_ + k;
      const int candidate = static_cast<int>(key.below(last + 1, k));
      const bool taken = std::find(begin, begin + k, candidate) != begin + k;
      begin[k] = taken ? last : candidate;
    }
    for (int k = 0; k < degree_; ++k) begin[k] += begin[k] >= sender ? 1 : 0;
    std::sort(begin, begin + degree_);
  }

  int nodes_, degree_;
  Key key_;
  float weight_;
  mutable Mutex mutex_;
  // The edges of `round_`. The receivers of node j start at to_[j * degree_]; the senders to node i are
  // from_[first_[i]] up to from_[first_[i + 1]].
  mutable long round_ TACIT_GUARDED_BY(mutex_) = -1;
  mutable std::vector<int> to_ TACIT_GUARDED_BY(mutex_);
  mutable std::vector<int> from_ TACIT_GUARDED_BY(mutex_);
  mutable std::vector<int> first_ TACIT_GUARDED_BY(mutex_);
};

class Push final : public TopologyConfig {
 public:
  explicit Push(Args& args)
      : degree_(
            args.integer("degree", 1, "Number of peers that a node sends to in each round", between(1, 1e6))),
        seed_(args.integer("seed", 0, "Random seed for the choice of peers", at_least(0))) {}

  std::optional<std::string> validate(int nodes) const override {
    if (nodes <= 1 || degree_ < nodes) return TopologyConfig::validate(nodes);
    return fmt::format("push: degree={} needs at least {} nodes, got {}", degree_, degree_ + 1, nodes);
  }

  std::unique_ptr<Graph> make_graph(int nodes) const override {
    const Key key = Key(seed_).at(Purpose::topology);
    return std::make_unique<PushGraph>(nodes, nodes == 1 ? 0 : degree_, key);
  }

  bool is_static(int /*nodes*/) const override { return false; }

 private:
  long degree_, seed_;
};

}  // namespace

std::unique_ptr<TopologyConfig> make_random(Args& args) {
  return make<Random>(args);
}

std::unique_ptr<TopologyConfig> make_push(Args& args) {
  return make<Push>(args);
}

}  // namespace tacit::topology
