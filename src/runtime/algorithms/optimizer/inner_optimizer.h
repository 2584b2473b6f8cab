// The inner (local) optimizer: a stateless update of buffers that the node owns.
#pragma once

#include <span>

#include "kernels/ops.h"

namespace tacit {

struct InnerStep {
  Buffer x;
  Buffer gradient;                // may be overwritten
  std::span<const Buffer> state;  // `num_buffers()` buffers, initially zero
  long step;                      // counts from 0; restarts when `optimizer_state` resets the state
  double lr;
  std::span<double> weight_decays = {};  // by tensor, and initially zero; may be empty

  // Reports decoupled weight decay, which has multiplied a tensor by 1 - lr * coefficient.
  void report_decay(std::size_t tensor, double coefficient) const {
    if (!weight_decays.empty()) weight_decays[tensor] = coefficient;
  }
};

class InnerOptimizer {
 public:
  virtual ~InnerOptimizer() = default;
  // Returns the number of state buffers (momentum, second moments), which a global average averages, resets
  // or keeps.
  [[nodiscard]] virtual int num_buffers() const { return 0; }
  // Returns whether the length of an update is independent of the scale of the gradient, as with Adam.
  [[nodiscard]] virtual bool normalizes_updates() const { return false; }
  // Returns the buffer of `state` that holds the moving averages of the squared gradients, if there is one.
  [[nodiscard]] virtual Buffer second_moments(std::span<const Buffer> /*state*/) const { return {}; }
  // Returns the learning rate at `step` of a run of length `steps`.
  [[nodiscard]] virtual double lr(long step, long steps) const = 0;
  // Returns the global norm to which gradients are clipped, or 0 for no clipping.
  [[nodiscard]] virtual double max_grad_norm() const { return 0; }
  // Applies one update. Weight decay affects only the tensors that enable it.
  virtual void step(const Layout& layout, const InnerStep& context) const = 0;
};

}  // namespace tacit
