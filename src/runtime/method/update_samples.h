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
  [[nodiscard]] ConstVec latest() const { return latest_; }
  // Returns how many times the latest update the optimizer is expected to move further, which may be
  // infinite. This is beta / (1 - beta), where beta is the correlation of consecutive updates, or 0 if that
  // is negative.
  [[nodiscard]] double committed_updates() const;
  void clear();
  void serialize(Archive& archive);

 private:
  const std::size_t stride_;
  std::vector<float> latest_, previous_;
};

}  // namespace tacit
