#include "algorithms/topology/linked.h"

#include <algorithm>
#include <bit>
#include <cmath>
#include <set>

#include "algorithms/topology/fixed.h"
#include "base/key.h"

namespace tacit::topology {
namespace {

using Rounds = std::vector<std::vector<Link>>;

// Throws RuntimeError for an invalid round. Returns whether the rows of its W sum to one.
bool check_round(const std::string& name, int nodes, const std::vector<Link>& links) {
  constexpr double tolerance = 1e-6;
  std::vector<double> sent(nodes), received(nodes);
  std::set<std::pair<int, int>> seen;
  for (const auto& [to, from, weight] : links) {
    if (std::min(to, from) < 0 || std::max(to, from) >= nodes || to == from)
      fail("{}: a link must connect two of the nodes 0 to {}, got {} and {}", name, nodes - 1, from, to);
    if (!seen.emplace(to, from).second) fail("{}: the link from {} to {} appears twice", name, from, to);
    if (!(weight > 0))
      fail("{}: the link from {} to {} needs a positive weight, got {}", name, from, to, weight);
    sent[from] += weight;
    received[to] += weight;
    if (sent[from] > 1 + tolerance) fail("{}: the weights of the links from node {} exceed 1", name, from);
  }
  return std::ranges::equal(sent, received, [](double a, double b) { return std::abs(a - b) <= tolerance; });
}

// Repeats a sequence of static graphs.
class CyclicGraph final : public Graph {
 public:
  CyclicGraph(int nodes, const Rounds& rounds, Stochasticity stochasticity) : stochasticity_(stochasticity) {
    for (const std::vector<Link>& links : rounds) {
      const Key round = Key(graphs_.size());
      for (const auto& [to, from, weight] : links)
        fingerprint_ += round.at(to).at(from).bits(std::bit_cast<std::uint32_t>(static_cast<float>(weight)));
      graphs_.push_back(weighted_graph(nodes, links));
    }
  }

  void at(long round, int node, Neighbors& out) const override { graph(round).at(0, node, out); }
  std::vector<double> exact_weights(long round, int node) const override {
    return graph(round).exact_weights(0, node);
  }
  long period() const override { return std::ssize(graphs_); }
  Stochasticity stochasticity() const override { return stochasticity_; }
  std::uint64_t fingerprint() const override { return fingerprint_; }

 private:
  [[nodiscard]] const Graph& graph(long round) const { return *graphs_[round % period()]; }

  std::vector<std::unique_ptr<Graph>> graphs_;
  Stochasticity stochasticity_;
  std::uint64_t fingerprint_ = 0;
};

class ExtensionTopology final : public Linked {
 public:
  explicit ExtensionTopology(Args& args)
      : Linked(args.owner(), make_extension(args, &extension::Factory::topology, "topology")),
        name_(args.owner()) {}

  bool is_extension() const override { return true; }

  std::optional<std::string> warning(int nodes) const override {
    const std::unique_ptr<Graph> graph = build(nodes);
    std::set<std::pair<int, int>> pairs;
    Neighbors row;
    for (long round = 0; round < graph->period(); ++round) {
      for (int node = 0; node < nodes; ++node) {
        graph->at(round, node, row);
        for (const int from : row.from) pairs.emplace(node, from);
      }
    }
    std::vector<Link> links;
    for (const auto& [to, from] : pairs) links.push_back({to, from, 0});
    if (is_connected(*weighted_graph(nodes, links), nodes)) return std::nullopt;
    return fmt::format("{}: the graph is not connected, so gossip does not reach all nodes", name_);
  }

 private:
  std::string name_;
};

}  // namespace

long Linked::rounds(int nodes) const {
  constexpr long max_rounds = 1 << 12;
  if (nodes == 1) return 1;
  const long count = call_extension(name_, [&] { return definition_->rounds(nodes); });
  if (count < 1 || count > max_rounds)
    fail("{}: rounds() must be from 1 to {}, got {}", name_, max_rounds, count);
  return count;
}

std::unique_ptr<Graph> Linked::make_graph(int nodes) const {
  Rounds all(rounds(nodes));
  Stochasticity stochasticity = Stochasticity::doubly;
  for (long round = 0; nodes > 1 && round < std::ssize(all); ++round) {
    all[round] = call_extension(name_, [&] { return definition_->links(nodes, round); });
    if (!check_round(name_, nodes, all[round])) stochasticity = Stochasticity::columns;
  }
  return std::make_unique<CyclicGraph>(nodes, all, stochasticity);
}

std::unique_ptr<TopologyConfig> make_extension_topology(Args& args) {
  return std::make_unique<ExtensionTopology>(args);
}

}  // namespace tacit::topology
