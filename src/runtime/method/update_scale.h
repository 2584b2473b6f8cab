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

  explicit UpdateScale(bool restores_length) : restores_length_(restores_length) {}

  // `freshness` is above 1 if the model moves little while an element waits to be sent.
  [[nodiscard]] float factor(double freshness) const;
  // Returns how well a node's own update predicts the mean: 2 to 4 between two nodes with an optimizer such
  // as Adam, and otherwise 1.
  [[nodiscard]] float reliance() const { return static_cast<float>(reliance_); }
  struct Update {
    double squared_norm = 0;
    std::array<double, UpdateScale::projections> projections = {};
  };
  // Projects an update. A projection is a short run of elements with random
  // signs.
  class Sampler {
   public:
    // `key` must be the same on all nodes.
    Sampler(std::size_t elements, Key key);
    // Return the elements to read, and the place for their values.
    [[nodiscard]] std::span<const std::size_t> indices() const {
      return {indices_.data(), projections * length_};
    }
    [[nodiscard]] float* values() { return values_.data(); }
    [[nodiscard]] std::array<double, projections> project() const;

   private:
    static constexpr std::size_t max_length = 64;

    const Key key_;
    const std::size_t length_;
    std::array<std::size_t, max_length * projections> indices_{};
    std::array<float, max_length * projections> values_{};
  };
  // Writes this node's scalars. `lr_sum` is the sum of the learning rates of the update's steps.
  static void write_scalars(const Update& update, double lr_sum, std::span<double> out);
  // Returns the energy of the updates, of their projections and of the projections' mean, each per node.
  static std::array<double, 3> energies(std::span<const double> sums, double contributors);
  // Returns whether the factor has backed off.
  bool observe(const std::array<double, 3>& energies, int nodes);
  void serialize(Archive& archive);

 private:
  const bool restores_length_;
  double own_energy_ = 0, mean_energy_ = 0;  // moving sums
  double length_ratio_ = 1, reliance_ = 1;
  double usual_energy_ = 0;  // moving average of the whole updates' energy
  double gain_ = 1;
};

}  // namespace tacit
