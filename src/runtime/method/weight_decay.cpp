#include "method/weight_decay.h"

#include <algorithm>

namespace tacit {

WeightDecay::WeightDecay(const Layout& layout, bool is_needed)
    : layout_(layout), fractions_(is_needed ? layout.tensors.size() : 0) {
  ranges_.reserve(fractions_.size());
}

void WeightDecay::add_step(double lr, std::span<const double> coefficients) {
  if (coefficients.empty()) return;
  for (std::size_t k = 0; k < fractions_.size(); ++k)
    fractions_[k] += static_cast<float>(lr * coefficients[k] * (1.0 - fractions_[k]));
}

std::span<const tacit_weight_decay> WeightDecay::ranges() {
  ranges_.clear();
  if (std::ranges::all_of(fractions_, [](float fraction) { return fraction == 0; })) return {};
  for (std::size_t k = 0; k < fractions_.size(); ++k) {
    if (k == 0 || fractions_[k] != fractions_[k - 1])
      ranges_.push_back({layout_.tensors[k].offset, fractions_[k]});
  }
  return ranges_;
}

void WeightDecay::clear() {
  std::ranges::fill(fractions_, 0.0F);
}

void WeightDecay::serialize(Archive& archive) {
  if (!fractions_.empty()) archive.buffer("weight_decay", fractions_);
}

}  // namespace tacit
