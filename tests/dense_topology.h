// A graph's mixing matrix, assembled from the rows that its nodes use.
#pragma once

#include <Eigen/Dense>
#include <vector>

#include "algorithms/topology/topology.h"

namespace tacit {

inline std::vector<Neighbors> rows_of(const Graph& graph, long round, int nodes) {
  std::vector<Neighbors> rows(static_cast<std::size_t>(nodes));
  for (int i = 0; i < nodes; ++i) graph.at(round, i, rows[static_cast<std::size_t>(i)]);
  return rows;
}

// Returns the mixing matrix W of one round, with the weights from `exact_weights`.
inline Eigen::MatrixXd dense(const Graph& graph, long round, int nodes) {
  Eigen::MatrixXd w = Eigen::MatrixXd::Zero(nodes, nodes);
  Neighbors row;
  for (int i = 0; i < nodes; ++i) {
    graph.at(round, i, row);
    const std::vector<double> weights = graph.exact_weights(round, i);
    for (std::size_t k = 0; k < row.from.size(); ++k) w(i, row.from[k]) += weights[k];
    w(i, i) += weights.back();
  }
  return w;
}

// Applies one gossip step with the float weights that nodes use.
inline std::vector<float> mixed(const Graph& graph, long round, const std::vector<float>& x) {
  std::vector<float> result;
  const auto rows = rows_of(graph, round, static_cast<int>(x.size()));
  for (std::size_t i = 0; i < x.size(); ++i) {
    float sum = rows[i].self * x[i];
    for (std::size_t k = 0; k < rows[i].from.size(); ++k) {
      sum += rows[i].weights[k] * x[static_cast<std::size_t>(rows[i].from[k])];
    }
    result.push_back(sum);
  }
  return result;
}

}  // namespace tacit
