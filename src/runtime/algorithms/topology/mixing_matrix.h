// The mixing matrices of a graph.
#pragma once

#include <Eigen/SparseCore>

#include "algorithms/topology/topology.h"

namespace tacit {

using MixingMatrix = Eigen::SparseMatrix<double, Eigen::RowMajor>;

MixingMatrix mixing_matrix(const Graph& graph, long round, int nodes);
bool is_symmetric(const MixingMatrix& w);
// Throws RuntimeError if a dense eigenproblem of this size would take too long.
void require_solvable(int nodes);
// Requires a symmetric W.
double smallest_eigenvalue(const Graph& graph, int nodes);

}  // namespace tacit
