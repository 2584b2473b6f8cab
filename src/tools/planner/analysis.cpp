#include "planner/analysis.h"

#include <Eigen/Eigenvalues>
#include <algorithm>
#include <cmath>

#include "algorithms/topology/mixing_matrix.h"

namespace tacit {
namespace {

using Matrix = Eigen::MatrixXd;

constexpr long random_rounds = 1000;

// Accumulates the weight and message statistics of one round. Messages are summed over all nodes.
void accumulate_stats(const MixingMatrix& w, Analysis& result) {
  std::vector<long> sent(w.cols());
  for (Eigen::Index i = 0; i < w.rows(); ++i) {
    for (MixingMatrix::InnerIterator entry(w, i); entry; ++entry) {
      if (entry.col() != i) ++sent[entry.col()];
      if (entry.value() == 0) continue;
      result.smallest_weight = std::min(result.smallest_weight, entry.value());
      result.largest_weight = std::max(result.largest_weight, entry.value());
    }
  }
  for (const long messages : sent) {
    result.messages_per_step += static_cast<double>(messages);
    result.max_messages = std::max(result.max_messages, messages);
  }
  result.symmetric = result.symmetric && is_symmetric(w);
}

double largest_eigenvalue(const Matrix& symmetric) {
  const Eigen::SelfAdjointEigenSolver<Matrix> solver(symmetric, Eigen::EigenvaluesOnly);
  return solver.eigenvalues().cwiseAbs().maxCoeff();
}

// Returns the norm of A = P (I - J): an eigenvalue of A if P is symmetric, otherwise the square root of one
// of A'A.
double norm(Matrix p, bool symmetric) {
  p.colwise() -= p.rowwise().mean().eval();
  if (symmetric) return largest_eigenvalue(p);
  return std::sqrt(largest_eigenvalue(p.transpose() * p));
}

// Returns the square root of the norm of E[(I - J) W'W (I - J)].
double norm_of_mean(Matrix square) {
  square.colwise() -= square.rowwise().mean().eval();
  square.rowwise() -= square.colwise().mean().eval();
  return std::sqrt(largest_eigenvalue(square));
}

}  // namespace

Analysis analyze(const Graph& graph, int nodes) {
  require_solvable(nodes);
  Analysis result{.period = graph.period(), .stochasticity = graph.stochasticity()};
  const bool is_random = result.period == 0;
  result.rounds = is_random ? random_rounds : result.period;

  // The sum of W'W for a random graph, otherwise the running product of W.
  Matrix sum = Matrix::Zero(nodes, nodes);
  if (!is_random) sum.setIdentity();
  for (long round = 0; round < result.rounds; ++round) {
    const MixingMatrix w = mixing_matrix(graph, round, nodes);
    accumulate_stats(w, result);
    if (is_random) {
      sum += MixingMatrix(w.transpose()) * w;
    } else {
      sum = (w * sum).eval();
      if (round == 0) result.step_beta = norm(sum, result.symmetric);
    }
  }
  result.messages_per_step /= static_cast<double>(result.rounds * nodes);

  if (is_random) {
    result.step_beta = norm_of_mean(sum / static_cast<double>(result.rounds));
    result.beta = result.step_beta;
  } else {
    result.beta = result.period == 1 ? result.step_beta : norm(std::move(sum), false);
  }
  result.gap = 1 - result.beta;
  return result;
}

}  // namespace tacit
