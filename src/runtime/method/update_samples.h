#pragma once

#include <vector>

#include "base/archive.h"
#include "kernels/buffer.h"
#include "tacit/device.h"

namespace tacit {

// Evenly spaced elements of a node's last two updates, which stand for the whole updates in estimates.
class UpdateSamples {
 public:
  explicit UpdateSamples(std::size_t elements);

  // Makes a pass store the samples of the next update.
  void request(tacit_pass& pass);
  // Updates the estimate after that pass, given the squared norm of the whole update.
  void observe(double squared_norm);
  [[nodiscard]] ConstVec latest() const { return latest_; }
  // Returns how many times the latest update the optimizer is expected to move further. This is
  // beta / (1 - beta), where beta is the correlation of consecutive updates, or 0 if that is negative.
  [[nodiscard]] double committed_updates() const { return committed_updates_; }
  void clear();
  void serialize(Archive& archive);

 private:
  const std::size_t stride_;
  std::vector<float> latest_, previous_;
  double committed_updates_ = 0;
};

}  // namespace tacit
