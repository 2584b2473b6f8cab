#include <algorithm>
#include <mutex>

#include "base/key.h"
#include "topology/fixed.h"

namespace tacit::topology {
namespace {

bool has(const std::vector<int>& peers, int peer) {
  return std::find(peers.begin(), peers.end(), peer) != peers.end();
}

// A regular graph randomized by degree-preserving double edge swaps.
class Shuffled {
 public:
  Shuffled(int nodes, int degree, Key key) : peers_(nodes), key_(key) {
    for (int i = 0; i < nodes; ++i) {
      for (int hop = 1; hop <= degree / 2; ++hop) add(i, (i + hop) % nodes);
      if (degree % 2 == 1 && i < nodes / 2) add(i, i + nodes / 2);
    }
  }

  // Replaces (a, b) and (c, d) with (a, d) and (c, b), unless that creates a self-loop or a duplicate edge.
  void swap() {
    Edge& one = draw_edge();
    Edge& other = draw_edge();
    if (key_.bits(draws_++) % 2 == 1) std::swap(other.a, other.b);
    const auto [a, b] = one;
    const auto [c, d] = other;
    if (a == c || a == d || b == c || b == d || has(of(a), d) || has(of(c), b)) return;
    replace(a, b, d);
    replace(b, a, c);
    replace(c, d, b);
    replace(d, c, a);
    one = {a, d};
    other = {c, b};
  }

  [[nodiscard]] const std::vector<Edge>& edges() const { return edges_; }

 private:
  std::vector<int>& of(int node) { return peers_[node]; }

  void add(int a, int b) {
    edges_.push_back({a, b});
    of(a).push_back(b);
    of(b).push_back(a);
  }

  void replace(int node, int before, int after) {
    std::replace(of(node).begin(), of(node).end(), before, after);
  }

  Edge& draw_edge() { return edges_[key_.below(edges_.size(), draws_++)]; }

  std::vector<Edge> edges_;
  std::vector<std::vector<int>> peers_;
  Key key_;
  std::uint64_t draws_ = 0;
};

class Random final : public Topology {
 public:
  explicit Random(Args& args)
      : degree_(args.whole("degree", 4, "Number of neighbors per node", between(1, 1e6))),
        seed_(args.whole("seed", 0, "Random seed for the graph", at_least(0))) {}

  std::optional<std::string> refuses(int nodes) const override {
    if (nodes <= 1) return Topology::refuses(nodes);
    if (degree_ == 1 && nodes > 2) {
      return fmt::format("random: degree=1 can connect only 2 nodes, got {}; try a larger degree",
                         nodes);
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

  std::unique_ptr<Graph> graph(int nodes) const override {
    if (nodes == 1) return weighted(1, {});
    Shuffled shuffled(nodes, degree_, Key(seed_).at(Purpose::topology));
    // Ten swaps per edge randomize the graph. Swapping continues while it is disconnected.
    constexpr std::size_t swaps_per_edge = 10;
    while (true) {
      for (std::size_t i = 0; i < swaps_per_edge * shuffled.edges().size(); ++i) shuffled.swap();
      auto graph = metropolis(nodes, shuffled.edges());
      if (connected(*graph, nodes)) return graph;
    }
  }

 private:
  long degree_, seed_;
};

// The edges of one round. The receivers of node j start at to[j * degree]; the senders to node i are
// from[first[i]] up to from[first[i + 1]].
struct Round {
  long round = -1;
  std::vector<int> to, from, first;
};

// Finding a node's senders requires sampling all nodes' receivers, so the latest round is cached.
class Pushes final : public Graph {
 public:
  Pushes(int nodes, int degree, Key key)
      : nodes_(nodes), degree_(degree), key_(key), weight_(1.0F / static_cast<float>(degree + 1)) {
    const std::size_t links = static_cast<std::size_t>(nodes) * degree;
    drawn_.to.resize(links);
    drawn_.from.resize(links);
    drawn_.first.resize(nodes + 2);
  }

  void at(long round, int me, Neighbours& out) const override {
    const std::lock_guard lock(mutex_);
    if (drawn_.round != round) draw(round);
    const auto mine = drawn_.to.begin() + static_cast<long>(me) * degree_;
    out.to.assign(mine, mine + degree_);
    out.from.assign(drawn_.from.begin() + drawn_.first[me], drawn_.from.begin() + drawn_.first[me + 1]);
    out.weights.assign(out.from.size(), weight_);
    out.self = 1.0F - static_cast<float>(degree_) * weight_;
  }

  long period() const override { return 0; }
  Stochasticity stochasticity() const override { return Stochasticity::columns; }

 private:
  void draw(long round) const {
    const Key key = key_.at(round);
    for (int sender = 0; sender < nodes_; ++sender) choose(key.at(sender), sender);
    // Counting sort by receiver. The counts in `first` are shifted by two and advance as senders are placed.
    auto& first = drawn_.first;
    std::fill(first.begin(), first.end(), 0);
    for (const int receiver : drawn_.to) ++first[receiver + 2];
    for (std::size_t i = 1; i < first.size(); ++i) first[i] += first[i - 1];
    for (std::size_t i = 0; i < drawn_.to.size(); ++i) {
      const int place = first[drawn_.to[i] + 1]++;
      drawn_.from[place] = static_cast<int>(i) / degree_;
    }
    drawn_.round = round;
  }

  // Samples `degree` distinct other nodes uniformly (Floyd's algorithm).
  void choose(Key key, int sender) const {
    const auto begin = drawn_.to.begin() + static_cast<long>(sender) * degree_;
    for (int k = 0; k < degree_; ++k) {
      const int last = nodes_ - 1 - degree_ + k;
      const int drawn = static_cast<int>(key.below(last + 1, k));
      const bool taken = std::find(begin, begin + k, drawn) != begin + k;
      begin[k] = taken ? last : drawn;
    }
    for (int k = 0; k < degree_; ++k) begin[k] += begin[k] >= sender ? 1 : 0;
    std::sort(begin, begin + degree_);
  }

  int nodes_, degree_;
  Key key_;
  float weight_;
  mutable std::mutex mutex_;
  mutable Round drawn_;
};

class Push final : public Topology {
 public:
  explicit Push(Args& args)
      : degree_(args.whole("degree", 1, "Number of peers that a node sends to in each round", between(1, 1e6))),
        seed_(args.whole("seed", 0, "Random seed for the choice of peers", at_least(0))) {}

  std::optional<std::string> refuses(int nodes) const override {
    if (nodes <= 1 || degree_ < nodes) return Topology::refuses(nodes);
    return fmt::format("push: degree={} needs at least {} nodes, got {}", degree_, degree_ + 1, nodes);
  }

  std::unique_ptr<Graph> graph(int nodes) const override {
    const Key key = Key(seed_).at(Purpose::topology);
    return std::make_unique<Pushes>(nodes, nodes == 1 ? 0 : degree_, key);
  }

  bool fixed() const override { return false; }

 private:
  long degree_, seed_;
};

}  // namespace

std::unique_ptr<Topology> make_random(Args& args) {
  return make<Random>(args);
}

std::unique_ptr<Topology> make_push(Args& args) {
  return make<Push>(args);
}

}  // namespace tacit::topology
