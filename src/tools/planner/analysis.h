// Spectral analysis of mixing matrices.
#pragma once

#include "algorithms/topology/topology.h"

namespace tacit {

struct Analysis {
  // The norm of P (I - J), where P is the product of W over one period: the worst-case factor by which a
  // period shrinks the deviation from the mean. For a doubly stochastic P this is the largest singular value
  // of P - J. For a random graph it is the square root of the norm of E[(I - J) W'W (I - J)], estimated over
  // the first `rounds` rounds.
  double beta = 0;
  double gap = 1;                // 1 - beta
  double step_beta = 0;          // beta of round 0 alone; equal to beta for a random graph
  long period = 1;               // 0 for a graph that is resampled every round
  long rounds = 1;               // number of rounds analyzed
  double messages_per_step = 0;  // mean number sent per node
  long max_messages = 0;         // maximum sent by one node in one round
  double smallest_weight = 1;    // among nonzero weights, including the diagonal
  double largest_weight = 0;
  bool symmetric = true;  // whether W = W' in every round analyzed
  Stochasticity stochasticity = Stochasticity::doubly;
};

// Solves a dense eigenproblem. Throws RuntimeError for more than 2048 nodes.
Analysis analyze(const Graph& graph, int nodes);

}  // namespace tacit
