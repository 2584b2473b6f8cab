#include "topology/fixed.h"

#include <algorithm>
#include <cassert>
#include <tuple>

namespace tacit::topology {
namespace {

class Fixed final : public Graph {
 public:
  Fixed(int nodes, std::vector<Link> links, Stochasticity stochasticity)
      : stochasticity_(stochasticity), rows_(nodes) {
    std::sort(links.begin(), links.end(),
              [](const Link& a, const Link& b) { return std::tie(a.to, a.from) < std::tie(b.to, b.from); });
    std::vector<double> own(nodes, 1.0), own_rounded = own;
    for (const auto& [to, from, weight] : links) {
      assert(to != from);
      Row& row = rows_[to];
      row.peers.from.push_back(from);
      row.peers.weights.push_back(static_cast<float>(weight));
      row.exact.push_back(weight);
      rows_[from].peers.to.push_back(to);
      own[from] -= weight;
      own_rounded[from] -= static_cast<float>(weight);
    }
    for (int i = 0; i < nodes; ++i) {
      rows_[i].peers.self = static_cast<float>(own_rounded[i]);
      rows_[i].exact.push_back(own[i]);
    }
  }

  void at(long /*round*/, int me, Neighbours& out) const override { out = rows_[me].peers; }
  std::vector<double> exact(long /*round*/, int me) const override { return rows_[me].exact; }
  Stochasticity stochasticity() const override { return stochasticity_; }

 private:
  struct Row {
    Neighbours peers;
    std::vector<double> exact;
  };
  Stochasticity stochasticity_;
  std::vector<Row> rows_;
};

// Returns how many nodes are reachable from node 0 or, with `reverse`, can reach it.
int reached(const Graph& graph, int nodes, bool backwards) {
  std::vector<bool> seen(nodes);
  seen[0] = true;
  std::vector<int> open{0};
  Neighbours row;
  int count = 1;
  while (!open.empty()) {
    graph.at(0, open.back(), row);
    open.pop_back();
    for (const int peer : backwards ? row.from : row.to) {
      if (seen[peer]) continue;
      seen[peer] = true;
      open.push_back(peer);
      ++count;
    }
  }
  return count;
}

}  // namespace

std::unique_ptr<Graph> weighted(int nodes, std::vector<Link> links, Stochasticity stochasticity) {
  return std::make_unique<Fixed>(nodes, std::move(links), stochasticity);
}

std::unique_ptr<Graph> metropolis(int nodes, std::vector<Edge> edges) {
  for (Edge& edge : edges) edge = {std::min(edge.a, edge.b), std::max(edge.a, edge.b)};
  std::erase_if(edges, [](const Edge& edge) { return edge.a == edge.b; });
  std::sort(edges.begin(), edges.end());
  edges.erase(std::unique(edges.begin(), edges.end()), edges.end());

  std::vector<int> degree(nodes);
  for (const Edge& edge : edges) {
    ++degree[edge.a];
    ++degree[edge.b];
  }
  std::vector<Link> links;
  for (const auto& [a, b] : edges) {
    const double weight = 1.0 / (1 + std::max(degree[a], degree[b]));
    links.push_back({a, b, weight});
    links.push_back({b, a, weight});
  }
  return weighted(nodes, std::move(links));
}

bool connected(const Graph& graph, int nodes) {
  return reached(graph, nodes, false) == nodes && reached(graph, nodes, true) == nodes;
}

Rectangle::Rectangle(int nodes) : rows(1) {
  for (int i = 2; i <= nodes / i; ++i) {
    if (nodes % i == 0) rows = i;
  }
  columns = nodes / rows;
}

}  // namespace tacit::topology
