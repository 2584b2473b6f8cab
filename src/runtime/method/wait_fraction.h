// Estimates the fraction of a synchronous step spent on the network, without comparing clocks across ranks.
//
// Ranks that arrive early at a blocking round also wait for the slowest rank. The slowest rank waits only for
// the network, so the estimate is the minimum over ranks of wait / (wait + compute). Rounds can only sum
// scalars, so the minimum is approximated by the power mean with exponent -32, which exceeds it by at most a
// factor of ranks^(1/32): 1.24 for 1,024 ranks.
#pragma once

#include <algorithm>
#include <cmath>

namespace tacit {

inline constexpr int wait_fraction_squarings = 5;

// Returns one rank's term of the sum, or 0 if the rank has not timed the step.
inline double wait_fraction_term(double waited_s, double computed_s) {
  constexpr double largest_inverse = 1e6;  // keeps the sum finite
  if (!(computed_s > 0)) return 0;
  double term = waited_s > 0 ? std::min(1 + computed_s / waited_s, largest_inverse) : largest_inverse;
  for (int k = 0; k < wait_fraction_squarings; ++k) term *= term;
  return term;
}

// Returns the estimate, or 0 if no rank has timed the step. Unlike pow, sqrt rounds identically on all hosts.
inline double wait_fraction(double sum_of_terms, double ranks) {
  if (!(sum_of_terms > 0)) return 0;
  double inverse = sum_of_terms / ranks;
  for (int k = 0; k < wait_fraction_squarings; ++k) inverse = std::sqrt(inverse);
  return 1 / inverse;
}

}  // namespace tacit
