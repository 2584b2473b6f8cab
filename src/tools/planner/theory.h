// Convergence rates, transient stages and transient times of four methods, from the Gossip-PGA paper (Chen et
// al. 2021). Constants are omitted, so the results rank methods but do not predict step counts.
#pragma once

namespace tacit::theory {

enum class Algorithm : unsigned char { parallel, gossip, local, pga };

struct Setting {
  double nodes = 1;
  double beta = 0;           // of the mixing matrix; 0 for a complete graph
  double period = 1;         // steps between global averages
  double noise = 1;          // standard deviation of a batch gradient
  double heterogeneity = 0;  // standard deviation of the nodes' gradients; 0 for IID data
};

// Return the sum of beta^k over one period, and its upper bound.
double c_beta(double beta, double period);
double d_beta(double beta, double period);

// Returns the bound on the mean squared gradient norm after `steps` steps.
double convergence_bound(Algorithm algorithm, const Setting& setting, double steps);

// Returns the step at which the term common to all methods is half of the bound.
double transient_steps_from_bound(Algorithm algorithm, const Setting& setting);

// Communication cost model: latency plus seconds per element (Tables 4 and 5).
struct MessageCosts {
  double latency_s = 0, element_s = 0;
  double elements = 1;      // model size
  double mixed_models = 1;  // number of models that a node mixes, including its own
};
double comm_s(Algorithm algorithm, const Setting& setting, const MessageCosts& costs);

}  // namespace tacit::theory
