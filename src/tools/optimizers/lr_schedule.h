// Learning rate schedules.
#pragma once

#include <functional>

#include "base/registry.h"

namespace tacit {

// A multiplier on the peak learning rate, with an optional linear warmup.
class LrSchedule {
 public:
  // Returns the decay at `step` of a run of length `steps`, of which the first `warmup` are the warmup.
  using Decay = std::function<double(long step, long steps, long warmup)>;

  // Parses the arguments of the warmup.
  LrSchedule(Args& args, Decay decay);
  // Returns the multiplier at `step` of a run of length `steps`.
  [[nodiscard]] double factor(long step, long steps) const;

 private:
  Decay decay_;
  long warmup_;
  double start_factor_;
};

const Registry<LrSchedule>& lr_schedules();

}  // namespace tacit
