#include "algorithms/topology/matcha.h"

#include <Eigen/Eigenvalues>
#include <algorithm>
#include <cmath>
#include <functional>
#include <numeric>
#include <utility>

#include "algorithms/topology/factories.h"
#include "base/key.h"

namespace tacit::topology {
namespace {

constexpr int no_node = -1;

class EdgeColoring {
 public:
  EdgeColoring(int nodes, int num_colors)
      : num_colors_(num_colors), neighbors_(nodes, std::vector<int>(num_colors, no_node)) {}

  // Returns the neighbor of `node` across its edge of this color.
  [[nodiscard]] int neighbor(int node, int color) const { return neighbors_[node][color]; }

  // Colors a new edge, possibly recoloring others. A fan is needed only if the alternating path returns to
  // the new edge. That never happens in a bipartite graph, which therefore needs only max degree colors.
  void add(Edge edge) {
    const int hub = edge.a;
    const int hub_color = free_color(hub);
    std::vector<int> fan{edge.b};
    if (alternating_path(hub, free_color(edge.b), hub_color).back() == edge.b) fan = maximal_fan(hub, edge.b);
    const int last_color = free_color(fan.back());
    invert(alternating_path(hub, last_color, hub_color), last_color, hub_color);
    // Now `last_color` is free at the hub and at some node whose prefix of the fan is still a fan.
    std::size_t fan_end = 0;
    while (neighbor(fan[fan_end], last_color) != no_node) ++fan_end;
    rotate(hub, fan, fan_end);
    set_color(hub, fan[fan_end], last_color);
  }

 private:
  // Returns the color of the edge from `node` to `peer`. With `no_node`, returns the first free color.
  [[nodiscard]] int color_to(int node, int peer) const {
    int color = 0;
    while (neighbor(node, color) != peer) ++color;
    return color;
  }
  [[nodiscard]] int free_color(int node) const { return color_to(node, no_node); }

  void set_color(int a, int b, int color) {
    neighbors_[a][color] = b;
    neighbors_[b][color] = a;
  }

  void clear_color(int a, int b, int color) {
    neighbors_[a][color] = no_node;
    neighbors_[b][color] = no_node;
  }

  // Returns a maximal fan: neighbors of the hub, each connected to it by a color that is free at the previous
  // one.
  [[nodiscard]] std::vector<int> maximal_fan(int hub, int first) const {
    std::vector<int> fan{first};
    for (int color = 0; color < num_colors_;) {
      const int next = neighbor(hub, color);
      const bool fits = next != no_node && neighbor(fan.back(), color) == no_node &&
                        std::find(fan.begin(), fan.end(), next) == fan.end();
      if (fits) fan.push_back(next);
      color = fits ? 0 : color + 1;
    }
    return fan;
  }

  // Returns the maximal path from `start` that alternates between the two colors.
  [[nodiscard]] std::vector<int> alternating_path(int start, int first, int second) const {
    std::vector<int> path{start};
    for (int color = first; neighbor(path.back(), color) != no_node; color = first + second - color) {
      path.push_back(neighbor(path.back(), color));
    }
    return path;
  }

  // Swaps the two colors along the path.
  void invert(const std::vector<int>& path, int first, int second) {
    for (std::size_t i = 1; i < path.size(); ++i)
      clear_color(path[i - 1], path[i], i % 2 == 1 ? first : second);
    for (std::size_t i = 1; i < path.size(); ++i)
      set_color(path[i - 1], path[i], i % 2 == 1 ? second : first);
  }

  // Gives each fan edge before `last` the color of the next one, leaving the edge to `last` uncolored.
  void rotate(int hub, const std::vector<int>& fan, std::size_t last) {
    for (std::size_t i = 0; i < last; ++i) {
      const int color = color_to(hub, fan[i + 1]);
      clear_color(hub, fan[i + 1], color);
      set_color(hub, fan[i], color);
    }
  }

  int num_colors_;
  std::vector<std::vector<int>> neighbors_;  // by node and color
};

using Doubles = std::vector<double>;

// Returns the sum of p_j L_j over all matchings.
Eigen::MatrixXd laplacian(int nodes, const std::vector<Matching>& matchings, const Doubles& p) {
  Eigen::MatrixXd sum = Eigen::MatrixXd::Zero(nodes, nodes);
  for (std::size_t j = 0; j < matchings.size(); ++j) {
    for (const auto& [a, b] : matchings[j]) {
      sum(a, a) += p[j];
      sum(b, b) += p[j];
      sum(a, b) -= p[j];
      sum(b, a) -= p[j];
    }
  }
  return sum;
}

// lambda2 of the expected graph and a supergradient: v' L_j v averaged over its eigenvectors v.
struct Supergradient {
  double value;
  Doubles gradient;
};

Supergradient supergradient(int nodes, const std::vector<Matching>& matchings, const Doubles& p) {
  const Eigen::SelfAdjointEigenSolver<Eigen::MatrixXd> solver(laplacian(nodes, matchings, p));
  const Eigen::VectorXd& values = solver.eigenvalues();
  Eigen::Index end = 2;
  while (end < nodes && values[end] <= values[1] * (1 + 1e-9)) ++end;
  const Eigen::MatrixXd space = solver.eigenvectors().middleCols(1, end - 1);
  Supergradient result{values[1], Doubles(matchings.size())};
  for (std::size_t j = 0; j < matchings.size(); ++j) {
    for (const auto& [a, b] : matchings[j]) result.gradient[j] += (space.row(a) - space.row(b)).squaredNorm();
    result.gradient[j] /= static_cast<double>(end - 1);
  }
  return result;
}

// Greedily maximizes the sum of gradient_j q_j subject to 0 <= q <= 1 and sum q <= budget.
double upper_bound(Doubles gradient, double budget) {
  std::sort(gradient.begin(), gradient.end(), std::greater<>());
  double sum = 0;
  for (const double gain : gradient) {
    sum += gain * std::min(1.0, budget);
    budget -= std::min(1.0, budget);
  }
  return sum;
}

// Projects onto 0 <= p <= 1, sum p <= budget by subtracting a common shift and clamping to [0, 1].
void project(Doubles& p, double budget) {
  const auto clamp_unit = [](double value) { return std::clamp(value, 0.0, 1.0); };
  const auto excess = [&](double shift) {
    return std::accumulate(p.begin(), p.end(), -budget,
                           [&](double sum, double x) { return sum + clamp_unit(x - shift); });
  };
  double low = 0;
  double high = std::max(0.0, *std::max_element(p.begin(), p.end()));
  if (excess(low) <= 0) high = low;
  constexpr int halvings = 60;
  for (int i = 0; i < halvings; ++i) {
    const double middle = (low + high) / 2;
    (excess(middle) > 0 ? low : high) = middle;
  }
  for (double& x : p) x = clamp_unit(x - high);
}

// Projected supergradient ascent with Polyak steps toward the best value plus `target_gap`, which halves when
// progress stalls. lambda2 is concave and homogeneous in p, so lambda2(q) <= gradient * q for all q, and the
// first supergradient bounds the initial gap.
Doubles probabilities(int nodes, const std::vector<Matching>& matchings, double fraction) {
  const double budget = fraction * static_cast<double>(matchings.size());
  Doubles p(matchings.size(), fraction);
  Supergradient current = supergradient(nodes, matchings, p);
  Doubles best = p;
  double best_value = current.value;
  double target_gap = upper_bound(current.gradient, budget) - best_value;
  constexpr int patience = 4;
  for (int stalls = 0; target_gap > 1e-5 * best_value;) {
    const double squared_norm =
        std::inner_product(current.gradient.begin(), current.gradient.end(), current.gradient.begin(), 0.0);
    const double step = (best_value + target_gap - current.value) / squared_norm;
    for (std::size_t j = 0; j < p.size(); ++j) p[j] += step * current.gradient[j];
    project(p, budget);
    current = supergradient(nodes, matchings, p);
    stalls = current.value > best_value + target_gap / 10 ? 0 : stalls + 1;
    if (current.value > best_value) {
      best_value = current.value;
      best = p;
    }
    if (stalls == patience) {
      stalls = 0;
      target_gap /= 2;
    }
  }
  return best;
}

// Golden-section search.
double argmin(const std::function<double(double)>& f, double low, double high) {
  const double golden = (std::sqrt(5.0) - 1) / 2;
  double left = high - golden * (high - low);
  double right = low + golden * (high - low);
  double at_left = f(left);
  double at_right = f(right);
  while (high - low > 1e-9 * high) {
    if (at_left < at_right) {
      high = std::exchange(right, left);
      at_right = at_left;
      left = high - golden * (high - low);
      at_left = f(left);
    } else {
      low = std::exchange(left, right);
      at_left = at_right;
      right = low + golden * (high - low);
      at_right = f(right);
    }
  }
  return (low + high) / 2;
}

// Since L_j^2 = 2 L_j, E[W^2] = I - 2 a L + a^2 (L^2 + 2 sum p_j (1 - p_j) L_j), which is convex in a. The
// optimum is below 2 / lambda_max(L), where |1 - a lambda_max| reaches one.
double best_edge_weight(int nodes, const std::vector<Matching>& matchings, const Doubles& p) {
  Doubles variance(p.size());
  std::transform(p.begin(), p.end(), variance.begin(), [](double x) { return x * (1 - x); });
  const Eigen::MatrixXd mean = laplacian(nodes, matchings, p);
  const Eigen::MatrixXd square = mean * mean + 2 * laplacian(nodes, matchings, variance);
  const Eigen::MatrixXd rest =
      Eigen::MatrixXd::Identity(nodes, nodes) - Eigen::MatrixXd::Constant(nodes, nodes, 1.0 / nodes);
  const auto largest = [](const Eigen::MatrixXd& matrix) {
    return Eigen::SelfAdjointEigenSolver<Eigen::MatrixXd>(matrix, Eigen::EigenvaluesOnly)
        .eigenvalues()
        .maxCoeff();
  };
  return argmin([&](double a) { return largest(rest - 2 * a * mean + a * a * square); }, 0,
                2 / largest(mean));
}

class MatchaGraph final : public Graph {
 public:
  MatchaGraph(int nodes, const std::vector<Matching>& matchings, const MatchingPlan& plan, Key key)
      : peers_(nodes),
        probabilities_(plan.probabilities),
        edge_weight_(static_cast<float>(plan.edge_weight)),
        key_(key) {
    for (std::size_t j = 0; j < matchings.size(); ++j) {
      for (const auto& [a, b] : matchings[j]) {
        peers_[a].emplace_back(b, j);
        peers_[b].emplace_back(a, j);
      }
    }
    for (auto& peers : peers_) std::sort(peers.begin(), peers.end());
  }

  void at(long round, int node, Neighbors& out) const override {
    out.clear();
    const Key round_key = key_.at(round);
    for (const auto& [peer, matching] : peers_[node]) {
      if (round_key.uniform(matching) < probabilities_[matching]) out.from.push_back(peer);
    }
    out.to = out.from;
    out.weights.assign(out.from.size(), edge_weight_);
    out.self = 1.0F - static_cast<float>(out.from.size()) * edge_weight_;
  }

  long period() const override { return 0; }

 private:
  std::vector<std::vector<std::pair<int, std::size_t>>> peers_;  // each node's neighbors and their matchings
  std::vector<double> probabilities_;
  float edge_weight_;
  Key key_;
};

// Returns the edges of a graph, or nullopt if it is directed.
std::optional<std::vector<Edge>> undirected_edges(const Graph& graph, int nodes) {
  std::vector<Edge> edges;
  Neighbors row;
  for (int i = 0; i < nodes; ++i) {
    graph.at(0, i, row);
    if (row.to != row.from) return std::nullopt;
    for (const int peer : row.from) {
      if (peer > i) edges.push_back({i, peer});
    }
  }
  return edges;
}

class Matcha final : public TopologyConfig {
 public:
  explicit Matcha(Args& args) {
    const ParsedSpec base = args.policy("base", "ring", "Undirected topology that provides the edges");
    budget_ = args.number("budget", 0.5, "Expected fraction of the matchings that are active in a round",
                          positive_fraction());
    seed_ = args.integer("seed", 0, "Random seed for the active matchings", at_least(0));
    base_ = topologies().make(base);
  }

  std::optional<std::string> validate(int nodes) const override {
    if (nodes <= 1) return TopologyConfig::validate(nodes);
    if (const auto reason = base_->validate(nodes)) return "matcha: invalid base topology: " + *reason;
    if (!base_->is_static(nodes)) return "matcha: base must be a static topology; try base=ring";
    const auto graph = base_->build(nodes);
    if (!undirected_edges(*graph, nodes)) {
      return fmt::format("matcha: base must be undirected, but is directed on {} nodes; try base=ring",
                         nodes);
    }
    if (!is_connected(*graph, nodes)) {
      return fmt::format("matcha: base must be connected, but is disconnected on {} nodes; try base=ring",
                         nodes);
    }
    return std::nullopt;
  }

  std::optional<std::string> warning(int nodes) const override {
    if (nodes <= 512) return base_->warning(nodes);
    return fmt::format(
        "matcha: planning for {} nodes is slow because it solves dozens of dense eigenproblems", nodes);
  }

  std::unique_ptr<Graph> make_graph(int nodes) const override {
    const auto parts = matchings(nodes, *undirected_edges(*base_->build(nodes), nodes));
    return std::make_unique<MatchaGraph>(nodes, parts, plan(nodes, parts, budget_),
                                         Key(seed_).at(Purpose::topology));
  }

  bool is_static(int /*nodes*/) const override { return false; }

 private:
  std::unique_ptr<TopologyConfig> base_;
  double budget_;
  long seed_;
};

}  // namespace

std::vector<Matching> matchings(int nodes, const std::vector<Edge>& edges) {
  std::vector<int> degree(nodes);
  int max_degree = 0;
  for (const Edge& edge : edges) {
    max_degree = std::max({max_degree, ++degree[edge.a], ++degree[edge.b]});
  }
  const int num_colors = max_degree + 1;
  EdgeColoring coloring(nodes, num_colors);
  for (const Edge& edge : edges) coloring.add(edge);

  std::vector<Matching> result(num_colors);
  for (int color = 0; color < num_colors; ++color) {
    for (int node = 0; node < nodes; ++node) {
      const int peer = coloring.neighbor(node, color);
      if (peer > node) result[color].push_back({node, peer});
    }
  }
  std::erase_if(result, [](const Matching& matching) { return matching.empty(); });
  return result;
}

MatchingPlan plan(int nodes, const std::vector<Matching>& matchings, double budget) {
  if (matchings.empty()) return {};
  const Doubles p = probabilities(nodes, matchings, budget);
  return {p, best_edge_weight(nodes, matchings, p)};
}

std::unique_ptr<TopologyConfig> make_matcha(Args& args) {
  return make<Matcha>(args);
}

}  // namespace tacit::topology
