// Estimates the minimum and the maximum of a value over ranks, although rounds can only sum scalars.
//
// Each rank contributes a term, and the estimate is the power mean with exponent -32 or 32. It is off by at
// most a factor of ranks^(1/32): 1.04 for 4 ranks and 1.24 for 1,024. Unlike pow, sqrt rounds identically on
// all hosts.
#pragma once

#include <algorithm>
#include <cmath>

namespace tacit {

inline constexpr int power_mean_squarings = 5;

// Returns one rank's term. Values are clamped, which keeps the sum finite and positive.
inline double maximum_term(double value) {
  double term = std::clamp(value, 1e-8, 1e8);
  for (int k = 0; k < power_mean_squarings; ++k) term *= term;
  return term;
}
inline double minimum_term(double value) {
  return 1 / maximum_term(value);
}

// Return the estimate, or 0 if no rank has contributed.
inline double maximum_of(double sum_of_terms, double ranks) {
  double root = sum_of_terms / ranks;
  for (int k = 0; k < power_mean_squarings; ++k) root = std::sqrt(root);
  return root;
}
inline double minimum_of(double sum_of_terms, double ranks) {
  return sum_of_terms > 0 ? 1 / maximum_of(sum_of_terms, ranks) : 0;
}

}  // namespace tacit
