#include "method/update_samples.h"

#include <algorithm>
#include <cmath>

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

double UpdateSamples::committed_updates() const {
  double product = 0;
  double squared_distance = 0;
  for (std::size_t k = 0; k < latest_.size(); ++k) {
    const double latest = latest_[k];
    product += latest * previous_[k];
    squared_distance += (latest - previous_[k]) * (latest - previous_[k]);
  }
  if (!(product > 0)) return 0;
  return squared_distance > 0 ? 2 * product / squared_distance : INFINITY;
}

void UpdateSamples::clear() {
  std::ranges::fill(latest_, 0.0F);
}

void UpdateSamples::serialize(Archive& archive) {
  archive.buffer("latest_update", latest_);
  archive.buffer("previous_update", previous_);
}

}  // namespace tacit
