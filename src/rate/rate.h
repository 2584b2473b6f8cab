// Learning rate schedules.
#pragma once

#include <memory>

#include "base/shelf.h"

namespace tacit {

// A multiplier on the peak learning rate, with an optional linear warmup.
class Rate {
 public:
  virtual ~Rate() = default;
  // Returns the multiplier at `step` of a run of length `steps`.
  [[nodiscard]] virtual double factor(long step, long steps) const = 0;
};

const Shelf<Rate>& rates();

}  // namespace tacit
