#include "planner/theory.h"

#include <algorithm>
#include <cmath>

namespace tacit::theory {

double c_beta(double beta, double period) {
  return beta == 1 ? period : (1 - std::pow(beta, period)) / (1 - beta);
}

double d_beta(double beta, double period) {
  return beta == 1 ? period : std::min(period, 1 / (1 - beta));
}

double convergence_bound(Algorithm algorithm, const Setting& setting, double steps) {
  const auto& [nodes, beta, period, noise, heterogeneity] = setting;
  const double shared = noise / std::sqrt(nodes * steps), slow = std::pow(steps, 2.0 / 3);
  const double noise_term = std::pow(noise, 2.0 / 3), heterogeneity_term = std::pow(heterogeneity, 2.0 / 3),
               b = std::pow(beta, 2.0 / 3);
  switch (algorithm) {
    case Algorithm::parallel: return shared;
    case Algorithm::gossip:
      return shared + b * noise_term / (slow * std::cbrt(1 - beta)) +
             b * heterogeneity_term / (slow * std::pow(1 - beta, 2.0 / 3)) + beta / ((1 - beta) * steps);
    case Algorithm::local:
      return shared +
             (std::cbrt(period) * noise_term + std::pow(period, 2.0 / 3) * heterogeneity_term) / slow +
             period / steps;
    case Algorithm::pga: {
      const double c = c_beta(beta, period), d = d_beta(beta, period);
      return shared + std::cbrt(c) * b * (noise_term + std::cbrt(d) * heterogeneity_term) / slow +
             beta * d / steps;
    }
  }
  return shared;
}

double transient_steps_from_bound(Algorithm algorithm, const Setting& setting) {
  double low = 1, high = 1e30;
  while (high > 1.01 * low) {
    const double middle = std::sqrt(low * high);
    const double shared = convergence_bound(Algorithm::parallel, setting, middle);
    (convergence_bound(algorithm, setting, middle) > 2 * shared ? low : high) = middle;
  }
  return high;
}

double comm_s(Algorithm algorithm, const Setting& setting, const MessageCosts& costs) {
  const double vector_s = costs.element_s * costs.elements;
  const double average_s = 2 * vector_s + setting.nodes * costs.latency_s;
  const double gossip_s = costs.mixed_models * vector_s + costs.latency_s;
  switch (algorithm) {
    case Algorithm::parallel: return average_s;
    case Algorithm::gossip: return gossip_s;
    case Algorithm::local: return average_s / setting.period;
    case Algorithm::pga: return gossip_s + average_s / setting.period;
  }
  return 0;
}

}  // namespace tacit::theory
