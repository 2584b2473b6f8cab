#include "topology/matcha.h"

#include <Eigen/Eigenvalues>
#include <algorithm>
#include <cmath>
#include <functional>
#include <numeric>
#include <utility>

#include "base/key.h"

namespace tacit::topology {
namespace {

constexpr int nobody = -1;

class Colouring {
 public:
  Colouring(int nodes, int colours)
      : colours_(colours), via_(static_cast<std::size_t>(nodes) * colours, nobody) {}

  // Returns the neighbor of `node` across its edge of this color.
  [[nodiscard]] int via(int node, int colour) const { return via_[place(node, colour)]; }

  // Colors a new edge, possibly recoloring others. A fan is needed only if the alternating path returns to
  // the new edge. That never happens in a bipartite graph, which therefore needs only max degree colors.
  void add(Edge edge) {
    const int hub = edge.a;
    const int of_hub = unused(hub);
    std::vector<int> fan{edge.b};
    if (path_of(hub, unused(edge.b), of_hub).back() == edge.b) fan = fan_of(hub, edge.b);
    const int of_last = unused(fan.back());
    invert(path_of(hub, of_last, of_hub), of_last, of_hub);
    // Now `last_color` is free at the hub and at some node whose prefix of the fan is still a fan.
    std::size_t turned = 0;
    while (via(fan[turned], of_last) != nobody) ++turned;
    rotate(hub, fan, turned);
    paint(hub, fan[turned], of_last);
  }

 private:
  [[nodiscard]] std::size_t place(int node, int colour) const {
    return static_cast<std::size_t>(node) * colours_ + colour;
  }

  [[nodiscard]] int unused(int node) const {
    int colour = 0;
    while (via(node, colour) != nobody) ++colour;
    return colour;
  }

  void paint(int a, int b, int colour) {
    via_[place(a, colour)] = b;
    via_[place(b, colour)] = a;
  }

  void wipe(int a, int b, int colour) {
    via_[place(a, colour)] = nobody;
    via_[place(b, colour)] = nobody;
  }

  // Returns a maximal fan: neighbors of the hub, each connected to it by a color that is free at the previous
  // one.
  [[nodiscard]] std::vector<int> fan_of(int hub, int first) const {
    std::vector<int> fan{first};
    for (int colour = 0; colour < colours_;) {
      const int next = via(hub, colour);
      const bool fits = next != nobody && via(fan.back(), colour) == nobody &&
                        std::find(fan.begin(), fan.end(), next) == fan.end();
      if (fits) fan.push_back(next);
      colour = fits ? 0 : colour + 1;
    }
    return fan;
  }

  // Returns the maximal path from `start` that alternates between the two colors.
  [[nodiscard]] std::vector<int> path_of(int start, int first, int second) const {
    std::vector<int> path{start};
    for (int colour = first; via(path.back(), colour) != nobody; colour = first + second - colour) {
      path.push_back(via(path.back(), colour));
    }
    return path;
  }

  // Swaps the two colors along the path.
  void invert(const std::vector<int>& path, int first, int second) {
    for (std::size_t i = 1; i < path.size(); ++i) wipe(path[i - 1], path[i], i % 2 == 1 ? first : second);
    for (std::size_t i = 1; i < path.size(); ++i) paint(path[i - 1], path[i], i % 2 == 1 ? second : first);
  }

  // Gives each fan edge before `last` the color of the next one, leaving the edge to `last` uncolored.
  void rotate(int hub, const std::vector<int>& fan, std::size_t last) {
    for (std::size_t i = 0; i < last; ++i) {
      int colour = 0;
      while (via(hub, colour) != fan[i + 1]) ++colour;
      wipe(hub, fan[i + 1], colour);
      paint(hub, fan[i], colour);
    }
  }

  int colours_;
  std::vector<int> via_;
};

using Numbers = std::vector<double>;

// Returns the sum of p_j L_j over all matchings.
Eigen::MatrixXd laplacian(int nodes, const std::vector<Matching>& matchings, const Numbers& p) {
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
struct Slope {
  double value;
  Numbers by;
};

Slope slope(int nodes, const std::vector<Matching>& matchings, const Numbers& p) {
  const Eigen::SelfAdjointEigenSolver<Eigen::MatrixXd> solved(laplacian(nodes, matchings, p));
  const Eigen::VectorXd& values = solved.eigenvalues();
  Eigen::Index end = 2;
  while (end < nodes && values[end] <= values[1] * (1 + 1e-9)) ++end;
  const Eigen::MatrixXd space = solved.eigenvectors().middleCols(1, end - 1);
  Slope result{values[1], Numbers(matchings.size())};
  for (std::size_t j = 0; j < matchings.size(); ++j) {
    for (const auto& [a, b] : matchings[j]) result.by[j] += (space.row(a) - space.row(b)).squaredNorm();
    result.by[j] /= static_cast<double>(end - 1);
  }
  return result;
}

// Greedily maximizes the sum of gradient_j q_j subject to 0 <= q <= 1 and sum q <= budget.
double reachable(Numbers by, double budget) {
  std::sort(by.begin(), by.end(), std::greater<>());
  double sum = 0;
  for (const double gain : by) {
    sum += gain * std::min(1.0, budget);
    budget -= std::min(1.0, budget);
  }
  return sum;
}

// Projects onto 0 <= p <= 1, sum p <= budget by subtracting a common shift and clamping to [0, 1].
void project(Numbers& p, double budget) {
  const auto cut = [](double value) { return std::clamp(value, 0.0, 1.0); };
  const auto excess = [&](double shift) {
    return std::accumulate(p.begin(), p.end(), -budget,
                           [&](double sum, double x) { return sum + cut(x - shift); });
  };
  double low = 0;
  double high = std::max(0.0, *std::max_element(p.begin(), p.end()));
  if (excess(low) <= 0) high = low;
  constexpr int halvings = 60;
  for (int i = 0; i < halvings; ++i) {
    const double middle = (low + high) / 2;
    (excess(middle) > 0 ? low : high) = middle;
  }
  for (double& x : p) x = cut(x - high);
}

// Projected supergradient ascent with Polyak steps toward the best value plus `target_gap`, which halves when
// progress stalls. lambda2 is concave and homogeneous in p, so lambda2(q) <= gradient * q for all q, and the
// first supergradient bounds the initial gap.
Numbers probabilities(int nodes, const std::vector<Matching>& matchings, double share) {
  const double budget = share * static_cast<double>(matchings.size());
  Numbers p(matchings.size(), share);
  Slope here = slope(nodes, matchings, p);
  Numbers best = p;
  double best_value = here.value;
  double hope = reachable(here.by, budget) - best_value;
  constexpr int patience = 4;
  for (int waits = 0; hope > 1e-5 * best_value;) {
    const double length = std::inner_product(here.by.begin(), here.by.end(), here.by.begin(), 0.0);
    const double step = (best_value + hope - here.value) / length;
    for (std::size_t j = 0; j < p.size(); ++j) p[j] += step * here.by[j];
    project(p, budget);
    here = slope(nodes, matchings, p);
    if (here.value > best_value) {
      waits = here.value > best_value + hope / 10 ? 0 : waits + 1;
      best_value = here.value;
      best = p;
    } else {
      ++waits;
    }
    if (waits == patience) {
      waits = 0;
      hope /= 2;
    }
  }
  return best;
}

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
double best_edge_weight(int nodes, const std::vector<Matching>& matchings, const Numbers& p) {
  Numbers variance(p.size());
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

// A neighbor and the matching that contains the edge to it.
struct Meeting {
  int peer;
  std::size_t matching;
};

class Matchings final : public Graph {
 public:
  Matchings(int nodes, const std::vector<Matching>& matchings, const Plan& plan, Key key)
      : meetings_(nodes),
        probabilities_(plan.probabilities),
        edge_weight_(static_cast<float>(plan.edge_weight)),
        key_(key) {
    for (std::size_t j = 0; j < matchings.size(); ++j) {
      for (const auto& [a, b] : matchings[j]) {
        meetings_[a].push_back({b, j});
        meetings_[b].push_back({a, j});
      }
    }
    for (auto& mine : meetings_) {
      std::sort(mine.begin(), mine.end(), [](const Meeting& a, const Meeting& b) { return a.peer < b.peer; });
    }
  }

  void at(long round, int me, Neighbours& out) const override {
    out.clear();
    const Key drawn = key_.at(round);
    for (const auto& [peer, matching] : meetings_[me]) {
      if (drawn.uniform(matching) < probabilities_[matching]) out.from.push_back(peer);
    }
    out.to = out.from;
    out.weights.assign(out.from.size(), edge_weight_);
    out.self = 1.0F - static_cast<float>(out.from.size()) * edge_weight_;
  }

  long period() const override { return 0; }

 private:
  std::vector<std::vector<Meeting>> meetings_;
  std::vector<double> probabilities_;
  float edge_weight_;
  Key key_;
};

// Returns the edges of a graph, or nullopt if it is directed.
std::optional<std::vector<Edge>> edges_of(const Graph& graph, int nodes) {
  std::vector<Edge> edges;
  Neighbours row;
  for (int i = 0; i < nodes; ++i) {
    graph.at(0, i, row);
    if (row.to != row.from) return std::nullopt;
    for (const int peer : row.from) {
      if (peer > i) edges.push_back({i, peer});
    }
  }
  return edges;
}

class Matcha final : public Topology {
 public:
  explicit Matcha(Args& args) {
    const Spelled base = args.policy("base", "ring", "Undirected topology that provides the edges");
    budget_ = args.number("budget", 0.5, "Expected fraction of the matchings that are active in a round",
                          share());
    seed_ = args.whole("seed", 0, "Random seed for the active matchings", at_least(0));
    base_ = topologies().make(base);
    if (!base_->fixed()) fail("matcha: base must be a static topology, got {}; try ring", print(base));
  }

  std::optional<std::string> refuses(int nodes) const override {
    if (nodes <= 1) return Topology::refuses(nodes);
    if (const auto reason = base_->refuses(nodes)) return "matcha: invalid base topology: " + *reason;
    const auto graph = base_->on(nodes);
    if (!edges_of(*graph, nodes)) {
      return fmt::format("matcha: base must be undirected, but is directed on {} nodes; try base=ring",
                         nodes);
    }
    if (!connected(*graph, nodes)) {
      return fmt::format("matcha: base must be connected, but is disconnected on {} nodes; try base=ring",
                         nodes);
    }
    return std::nullopt;
  }

  std::optional<std::string> warns(int nodes) const override {
    if (nodes <= 512) return base_->warns(nodes);
    return fmt::format("matcha: planning for {} nodes is slow because it solves dozens of dense eigenproblems", nodes);
  }

  std::unique_ptr<Graph> graph(int nodes) const override {
    const Key key = Key(seed_).at(Purpose::topology);
    if (nodes == 1) return std::make_unique<Matchings>(1, std::vector<Matching>{}, Plan{}, key);
    const auto rounds = matchings(nodes, *edges_of(*base_->on(nodes), nodes));
    return std::make_unique<Matchings>(nodes, rounds, plan(nodes, rounds, budget_), key);
  }

  bool fixed() const override { return false; }

 private:
  std::unique_ptr<Topology> base_;
  double budget_;
  long seed_;
};

}  // namespace

std::vector<Matching> matchings(int nodes, const std::vector<Edge>& edges) {
  std::vector<int> degree(nodes);
  int most = 0;
  for (const Edge& edge : edges) {
    most = std::max({most, ++degree[edge.a], ++degree[edge.b]});
  }
  const int colours = most + 1;
  Colouring colouring(nodes, colours);
  for (const Edge& edge : edges) colouring.add(edge);

  std::vector<Matching> result(colours);
  for (int colour = 0; colour < colours; ++colour) {
    for (int node = 0; node < nodes; ++node) {
      const int peer = colouring.via(node, colour);
      if (peer > node) result[colour].push_back({node, peer});
    }
  }
  std::erase_if(result, [](const Matching& matching) { return matching.empty(); });
  return result;
}

Plan plan(int nodes, const std::vector<Matching>& matchings, double budget) {
  if (matchings.empty()) return {};
  Plan result;
  result.probabilities = probabilities(nodes, matchings, budget);
  result.edge_weight = best_edge_weight(nodes, matchings, result.probabilities);
  return result;
}

std::unique_ptr<Topology> make_matcha(Args& args) {
  return make<Matcha>(args);
}

}  // namespace tacit::topology
