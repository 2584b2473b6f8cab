#pragma once

#include <span>
#include <vector>

#include "base/archive.h"
#include "method/method.h"
#include "tacit/device.h"

namespace tacit {

// The fraction of each tensor that decoupled weight decay has removed since the last round.
//
// The scale and the row weights make up for the noise in a node's gradients. Decay has none, so a round
// applies them only to the rest of the update.
class WeightDecay {
 public:
  // Unless `is_needed`, the object ignores all steps. The layout must outlive it.
  WeightDecay(const Layout& layout, bool is_needed);

  // Adds a step that has multiplied tensor k by 1 - lr * coefficients[k]. An empty list stands for zeros.
  void add_step(double lr, std::span<const double> coefficients);
  // Returns the argument of a pass, which is valid until the next call.
  [[nodiscard]] std::span<const tacit_weight_decay> ranges();
  void clear();
  void serialize(Archive& archive);

 private:
  const Layout& layout_;
  std::vector<float> fractions_;
  std::vector<tacit_weight_decay> ranges_;
};

}  // namespace tacit
