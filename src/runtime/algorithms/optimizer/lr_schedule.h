// Learning rate schedules.
#pragma once

#include <memory>

#include "base/registry.h"

namespace tacit {

// A multiplier on the peak learning rate, with an optional linear warmup.
class LrSchedule {
 public:
  virtual ~LrSchedule() = default;
  // Returns the multiplier at `step` of a run of length `steps`.
  [[nodiscard]] virtual double factor(long step, long steps) const = 0;
};

const Registry<LrSchedule>& lr_schedules();

}  // namespace tacit
