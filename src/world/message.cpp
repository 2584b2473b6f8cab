#include "world/message.h"

#include <algorithm>
#include <array>
#include <numeric>

namespace tacit {

std::string_view name_of(Channel channel) {
  constexpr std::array<std::string_view, channels> names = {
      "gradients", "group",  "gossip",          "average", "tracking", "momentum",    "schedule",
      "measure",   "result", "early gradients", "trace",  "user all-reduce",    "update norms"};
  return names[static_cast<std::size_t>(channel)];
}

Talk talk_of(Channel channel) {
  switch (channel) {
    case Channel::gradients:
    case Channel::group:
    case Channel::early: return Talk::gradients;
    case Channel::gossip:
    case Channel::tracking: return Talk::gossip;
    default: return Talk::averages;
  }
}

void Average::clear() {
  all_.clear();
  weighed_.clear();
  weights_.clear();
}

void Average::add(const Buffer& buffer, double weight) {
  all_.push_back(buffer);
  if (weight <= 0) return;
  weighed_.push_back(buffer);
  weights_.push_back(weight);
}

void Average::write(const Ops& ops, std::span<const Buffer> into, Number number) const {
  const auto differ = std::adjacent_find(weights_.begin(), weights_.end(), std::not_equal_to<>());
  if (differ == weights_.end()) {
    ops.mean(weighed_.empty() ? all_ : weighed_, into);
  } else {
    const double sum = std::accumulate(weights_.begin(), weights_.end(), 0.0);
    std::vector<Term> terms;
    for (std::size_t k = 0; k < weighed_.size(); ++k)
      terms.push_back({static_cast<float>(weights_[k] / sum), weighed_[k]});
    ops.combine(into.front(), terms);
    for (const Buffer& other : into.subspan(1)) ops.copy(into.front(), other);
  }
  if (number == Number::float32) return;
  for (const Buffer& buffer : into) ops.round(buffer, number);
}

}  // namespace tacit
