#pragma once

#include <array>
#include <span>

#include "base/archive.h"
#include "base/key.h"

namespace tacit {

// The factor by which the nodes multiply their updates before they send them (the recipe's `rescale`).
//
// An optimizer such as Adam normalizes each node's own noisy gradient, so the mean of n updates is up to
// sqrt(n) times shorter than a synchronous step. The factor restores that length. It is estimated from a few
// random projections of the updates, which earlier rounds have summed.
//
// The factor also backs off if the updates suddenly grow, which is how a delayed method becomes unstable.
class UpdateScale {
 public:
  // The scalars that a round sums: the energy of the update, that of its projections, and the projections.
  static constexpr std::size_t projections = 4, scalars = 2 + projections;
  static constexpr double decay = 0.98;  // of the estimates, per round

  explicit UpdateScale(bool restores_length) : restores_length_(restores_length) {}

  // Returns how many times longer a node's gradient is than the mean of all nodes' gradients. See
  // UpdateSamples for `persistence`. If the nodes have unequal weights, their mean is only as short as that
  // of `effective_nodes` equal ones.
  [[nodiscard]] double length_ratio(double persistence, int nodes, double effective_nodes) const;
  [[nodiscard]] float factor(double length_ratio) const;
  // Returns the squared ratio of the updates' length to that of their mean, from 1 to `nodes`.
  [[nodiscard]] double diversity(int nodes) const;
  // Returns the correlation of two nodes' updates, from 0 to 1.
  [[nodiscard]] double correlation(int nodes) const;

  struct Update {
    double squared_norm = 0;
    std::array<double, UpdateScale::projections> projections = {};
  };
  // Returns sums of an update's samples with random signs. `key` must be the same on all nodes.
  static std::array<double, projections> project(std::span<const float> samples, Key key);
  // Writes this node's scalars. `lr_sum` is the sum of the learning rates of the update's steps.
  static void write_scalars(const Update& update, double lr_sum, std::span<double> out);
  // Returns the energy of the updates, of their projections and of the projections' mean, each per node.
  static std::array<double, 3> energies(std::span<const double> sums, double contributors);
  // Returns whether the factor has backed off. `round` counts from 1.
  bool observe(const std::array<double, 3>& energies, long round);
  void serialize(Archive& archive);

 private:
  const bool restores_length_;
  double own_energy_ = 0, mean_energy_ = 0;  // moving sums
  double usual_energy_ = 0;                  // moving average of the whole updates' energy
  double gain_ = 1;
};

}  // namespace tacit
