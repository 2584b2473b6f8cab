#include "method/update_scale.h"

#include <algorithm>
#include <cmath>

namespace tacit {

double UpdateScale::diversity(int nodes) const {
  if (!(own_energy_ > mean_energy_)) return 1;
  return own_energy_ < nodes * mean_energy_ ? own_energy_ / mean_energy_ : nodes;
}

double UpdateScale::correlation(int nodes) const {
  return nodes > 1 ? (nodes / diversity(nodes) - 1) / (nodes - 1) : 1;
}

// Under a steady gradient, momentum averages out most of the noise by which the optimizer has divided, so the
// updates agree more than the gradients do.
double UpdateScale::length_ratio(double persistence, int nodes, double effective_nodes) const {
  constexpr double max_noise_reduction = 19;  // by a momentum of 0.9
  const double of_gradients = 1 + (diversity(nodes) - 1) * std::clamp(persistence, 1.0, max_noise_reduction);
  return std::sqrt(std::min({of_gradients, effective_nodes, static_cast<double>(nodes)}));
}

float UpdateScale::factor(double length_ratio) const {
  return static_cast<float>(restores_length_ ? gain_ * length_ratio : gain_);
}

std::array<double, UpdateScale::projections> UpdateScale::project(std::span<const float> samples, Key key) {
  std::array<double, projections> sums{};
  std::uint64_t signs = 0;
  for (std::size_t i = 0; i < samples.size(); ++i) {
    signs = i % 64 == 0 ? key.bits(i / 64) : signs >> 1;
    sums[i % projections] += (signs & 1) != 0 ? samples[i] : -samples[i];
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

// The first updates grow in a healthy run, so the longest of them counts as usual. Momentum builds up, and a
// layer that starts at zero passes no gradient to the layers below it until it has moved.
bool UpdateScale::observe(const std::array<double, 3>& energies, long round) {
  constexpr long growing_rounds = 4;
  constexpr double usual_decay = 0.95;
  constexpr double unstable_growth = 16, back_off = 0.5, recovery = 1.01, min_gain = 1.0 / 16;
  const auto [energy, own, mean] = energies;
  if (!(energy > 0) || !std::isfinite(energy)) return false;

  own_energy_ = decay * own_energy_ + own;
  mean_energy_ = decay * mean_energy_ + mean;

  const bool is_starting = round <= growing_rounds || usual_energy_ == 0;
  const bool is_unstable = !is_starting && energy > unstable_growth * usual_energy_;
  gain_ = is_unstable ? std::max(back_off * gain_, min_gain) : std::min(recovery * gain_, 1.0);
  usual_energy_ = is_unstable || (is_starting && energy > usual_energy_)
                      ? energy
                      : usual_decay * usual_energy_ + (1 - usual_decay) * std::min(energy, 2 * usual_energy_);
  return is_unstable;
}

void UpdateScale::serialize(Archive& base) {
  PrefixedArchive archive(base, "rescale.");
  archive.scalar("own_energy", own_energy_);
  archive.scalar("mean_energy", mean_energy_);
  archive.scalar("usual_energy", usual_energy_);
  archive.scalar("gain", gain_);
}

}  // namespace tacit
