#include "method/weight_decay.h"

#include <algorithm>
#include <cstdint>

#include "kernels/float16.h"

namespace tacit {
namespace {

std::size_t followed_tensors(const MethodConfig& method, const Layout& layout) {
  return method.rescales && method.inner->normalizes_updates() ? layout.tensors.size() : 0;
}

}  // namespace

WeightDecay::WeightDecay(const MethodConfig& method, const Layout& layout)
    : layout_(layout),
      own_(followed_tensors(method, layout)),
      mean_(own_),
      unpacked_(own_),
      sent_(scalar_count(method, layout)) {
  ranges_.reserve(own_.size());
}

std::size_t WeightDecay::scalar_count(const MethodConfig& method, const Layout& layout) {
  constexpr std::size_t per_scalar = sizeof(double) / sizeof(std::uint16_t);
  return (followed_tensors(method, layout) + per_scalar - 1) / per_scalar;
}

void WeightDecay::add_step(double lr, std::span<const double> coefficients) {
  if (coefficients.empty()) return;
  for (std::size_t k = 0; k < own_.size(); ++k)
    own_[k] += static_cast<float>(lr * coefficients[k] * (1.0 - own_[k]));
}

void WeightDecay::clear() {
  std::ranges::fill(own_, 0.0F);
}

void WeightDecay::encode() {
  kernels::pack(DType::bf16, own_.data(), own_.size(), std::as_writable_bytes(std::span(sent_)).data());
  clear();
}

void WeightDecay::receive(std::span<const Message> messages, std::size_t weight_at) {
  double total_weight = 0;
  for (const Message& message : messages) total_weight += message.scalars[weight_at];
  std::ranges::fill(mean_, 0.0F);
  for (const Message& message : messages) {
    const double weight = message.scalars[weight_at];
    if (!(weight > 0)) continue;
    const std::span packed = std::as_bytes(message.scalars.subspan(weight_at + 1));
    kernels::unpack(DType::bf16, packed.data(), unpacked_.size(), unpacked_.data());
    for (std::size_t k = 0; k < mean_.size(); ++k)
      mean_[k] += static_cast<float>(weight / total_weight) * unpacked_[k];
  }
}

std::span<const tacit_weight_decay> WeightDecay::ranges(bool applies_mean) {
  ranges_.clear();
  for (std::size_t k = 0; k < own_.size(); ++k) {
    const tacit_weight_decay range{layout_.tensors[k].offset, own_[k], applies_mean ? 1 - mean_[k] : 1};
    if (k == 0 || range.fraction != ranges_.back().fraction || range.factor != ranges_.back().factor)
      ranges_.push_back(range);
  }
  return ranges_;
}

void WeightDecay::serialize(Archive& archive) {
  if (!own_.empty()) archive.buffer("weight_decay", own_);
}

void WeightDecay::serialize_round(Archive& archive) {
  if (own_.empty()) return;
  std::byte* const packed = std::as_writable_bytes(std::span(sent_)).data();
  kernels::unpack(DType::bf16, packed, unpacked_.size(), unpacked_.data());
  archive.buffer("sent_decay", unpacked_);
  kernels::pack(DType::bf16, unpacked_.data(), unpacked_.size(), packed);
  archive.buffer("mean_decay", mean_);
}

}  // namespace tacit
