#include "algorithms/topology/mixing_matrix.h"

#include <Eigen/Eigenvalues>

#include "base/error.h"

namespace tacit {

MixingMatrix mixing_matrix(const Graph& graph, long round, int nodes) {
  std::vector<Eigen::Triplet<double>> entries;
  Neighbors peers;
  for (int i = 0; i < nodes; ++i) {
    graph.at(round, i, peers);
    const std::vector<double> weights = graph.exact_weights(round, i);
    for (std::size_t k = 0; k < peers.from.size(); ++k) entries.emplace_back(i, peers.from[k], weights[k]);
    entries.emplace_back(i, i, weights.back());
  }
  MixingMatrix w(nodes, nodes);
  w.setFromTriplets(entries.begin(), entries.end());
  return w;
}

bool is_symmetric(const MixingMatrix& w) {
  return (w - MixingMatrix(w.transpose())).norm() == 0;
}

void require_solvable(int nodes) {
  constexpr int max_nodes = 2048;
  if (nodes > max_nodes) fail("analysis: supports at most {} nodes, got {}", max_nodes, nodes);
}

double smallest_eigenvalue(const Graph& graph, int nodes) {
  require_solvable(nodes);
  const Eigen::MatrixXd w = mixing_matrix(graph, 0, nodes);
  return Eigen::SelfAdjointEigenSolver<Eigen::MatrixXd>(w, Eigen::EigenvaluesOnly).eigenvalues().minCoeff();
}

}  // namespace tacit
