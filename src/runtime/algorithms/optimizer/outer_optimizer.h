// The outer optimizer, which turns the result of a global average or gossip round into the next model.
#pragma once

#include <span>

#include "base/registry.h"
#include "kernels/ops.h"

namespace tacit {

struct OuterStep {
  Buffer anchor;                  // the model after the previous outer step; receives the new model
  Buffer averaged;                // the result of the global average or gossip round
  std::span<const Buffer> state;  // `num_buffers()` buffers, initially zero
  double inner_lr;                // the inner learning rate, at least 1/1000 of its peak so far
  Buffer sent = {};               // the model that this node sent, if `wants_sent`
};

class OuterOptimizer {
 public:
  virtual ~OuterOptimizer() = default;
  // Returns whether an anchor is needed. If not, nodes skip `step` and use the average as the new model.
  [[nodiscard]] virtual bool needs_anchor() const { return true; }
  [[nodiscard]] virtual int num_buffers() const { return 0; }
  // Returns whether `step` uses the model that this node sent, which is available only with gossip.
  [[nodiscard]] virtual bool wants_sent() const { return false; }
  // Writes the new model to `anchor`.
  virtual void step(const Ops& ops, const OuterStep& context) const = 0;
};

const Registry<OuterOptimizer>& outer_optimizers();

}  // namespace tacit
