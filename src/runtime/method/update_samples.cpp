#include "method/update_samples.h"

#include <algorithm>
#include <cmath>
#include <limits>

#include "method/update_scale.h"

namespace tacit {
namespace {

constexpr std::size_t wanted_samples = 1024;

}  // namespace

// An odd stride spreads the samples over the columns of a matrix.
UpdateSamples::UpdateSamples(std::size_t elements)
    : stride_(elements / wanted_samples | 1),
      latest_((elements + stride_ - 1) / stride_),
      previous_(latest_) {}

void UpdateSamples::request(tacit_pass& pass) {
  previous_.swap(latest_);
  std::ranges::fill(latest_, 0.0F);
  pass.sample_stride = stride_;
  pass.sample_count = latest_.size();
  pass.samples = latest_.data();
}

// A few elements that oscillate may lie between the samples. They show in the norm, so the energy that the
// samples cannot explain counts as uncorrelated.
void UpdateSamples::observe(double squared_norm) {
  constexpr double sampling_margin = 2;
  if (squared_norm == 0 || !std::isfinite(squared_norm)) return clear();
  double energy = 0;
  double product = 0;
  double squared_distance = 0;
  for (std::size_t k = 0; k < latest_.size(); ++k) {
    const double latest = latest_[k];
    energy += latest * latest;
    product += latest * previous_[k];
    squared_distance += (latest - previous_[k]) * (latest - previous_[k]);
  }
  const double unexplained = squared_norm / static_cast<double>(stride_) - sampling_margin * energy;
  const double uncorrelated = squared_distance / 2 + std::max(0.0, unexplained);
  const double resolution = std::numeric_limits<float>::epsilon() * energy;
  committed_updates_ = product > 0 ? product / std::max(uncorrelated, resolution) : 0;
  innovation_ = UpdateScale::decay * innovation_ + (1 - UpdateScale::decay) / (1 + committed_updates_);
}

void UpdateSamples::clear() {
  committed_updates_ = 0;
  std::ranges::fill(latest_, 0.0F);
}

void UpdateSamples::serialize(Archive& archive) {
  archive.buffer("latest_update", latest_);
  archive.scalar("committed_updates", committed_updates_);
}

void UpdateSamples::serialize_persistence(Archive& archive) {
  archive.scalar("innovation", innovation_);
}

}  // namespace tacit
