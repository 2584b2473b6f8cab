#include "method/update_scale.h"

#include <algorithm>
#include <cmath>
#include <numeric>

namespace tacit {

// Momentum removes most of the noise from an update, so updates that almost agree come from gradients that
// differ much more. Allowing for that pays only if a node can rely on its own update, and sends it soon.
float UpdateScale::factor(double freshness) const {
  if (reliance_ == 1) return static_cast<float>(gain_ * length_ratio_);
  const double excess = std::clamp(freshness * freshness / 4, 1.0, 4.0) * (length_ratio_ * length_ratio_ - 1);
  return static_cast<float>(gain_ * std::sqrt(1 + std::min(excess, 1.0)));
}

UpdateScale::Sampler::Sampler(std::size_t elements, Key key)
    : key_(key), length_(std::min(max_length, elements)) {
  for (std::size_t k = 0; k < projections; ++k) {
    const std::span run = std::span(indices_).subspan(k * length_, length_);
    std::iota(run.begin(), run.end(), key.below(elements - length_ + 1, 2 * k));
  }
}

std::array<double, UpdateScale::projections> UpdateScale::Sampler::project() const {
  std::array<double, projections> sums{};
  for (std::size_t k = 0; k < projections; ++k) {
    const std::uint64_t signs = key_.bits(2 * k + 1);
    for (std::size_t i = 0; i < length_; ++i)
      sums[k] += (signs >> i & 1) != 0 ? values_[k * length_ + i] : -values_[k * length_ + i];
  }
  return sums;
}

// Dividing by the learning rate keeps the moving averages valid while that changes.
void UpdateScale::write_scalars(const Update& update, double lr_sum, std::span<double> out) {
  std::ranges::fill(out, 0.0);
  if (!(lr_sum > 0)) return;
  out[0] = update.squared_norm / (lr_sum * lr_sum);
  for (std::size_t k = 0; k < projections; ++k) {
    out[2 + k] = update.projections[k] / lr_sum;
    out[1] += out[2 + k] * out[2 + k];
  }
}

std::array<double, 3> UpdateScale::energies(std::span<const double> sums, double contributors) {
  if (contributors == 0) return {};
  double of_sum = 0;
  for (const double projection : sums.subspan(2)) of_sum += projection * projection;
  return {sums[0] / contributors, sums[1] / contributors, of_sum / (contributors * contributors)};
}

bool UpdateScale::observe(const std::array<double, 3>& energies, int nodes) {
  constexpr double length_decay = 0.98, usual_decay = 0.95;
  constexpr double unstable_growth = 16, back_off = 0.5, recovery = 1.01, min_gain = 1.0 / 16;
  const auto [energy, own, mean] = energies;
  if (!(energy > 0) || !std::isfinite(energy)) return false;

  own_energy_ = length_decay * own_energy_ + own;
  mean_energy_ = length_decay * mean_energy_ + mean;
  if (restores_length_ && mean_energy_ > 0) {
    const double diversity = std::clamp(own_energy_ / mean_energy_, 1.0, static_cast<double>(nodes));
    length_ratio_ = std::sqrt(diversity);
    reliance_ = nodes == 2 ? 4 / diversity : 1;
  }

  const bool is_unstable = usual_energy_ > 0 && energy > unstable_growth * usual_energy_;
  gain_ = is_unstable ? std::max(back_off * gain_, min_gain) : std::min(recovery * gain_, 1.0);
  usual_energy_ = is_unstable || usual_energy_ == 0
                      ? energy
                      : usual_decay * usual_energy_ + (1 - usual_decay) * std::min(energy, 2 * usual_energy_);
  return is_unstable;
}

void UpdateScale::serialize(Archive& base) {
  PrefixedArchive archive(base, "rescale.");
  archive.scalar("own_energy", own_energy_);
  archive.scalar("mean_energy", mean_energy_);
  archive.scalar("length_ratio", length_ratio_);
  archive.scalar("reliance", reliance_);
  archive.scalar("usual_energy", usual_energy_);
  archive.scalar("gain", gain_);
}

}  // namespace tacit
