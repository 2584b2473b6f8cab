// The interface through which a Trainer computes gradients when no training script does.
#pragma once

#include "method/node.h"

namespace tacit {

struct BatchResult {
  double loss = 0;       // not finite: the gradient is unusable
  bool has_loss = true;  // if false, `loss` is left out of log records
  bool out_of_data = false;
  double step_s = 0;  // replaces the measured time if steps are time-based
};

// One node's shard of a built-in task. `buffers` are the model's buffers; see ModelBuffers.
class LocalTask {
 public:
  // Sums over this node's part of the evaluation set.
  struct Totals {
    double loss = 0, correct = 0, count = 0;
  };

  virtual ~LocalTask() = default;
  // Writes the initial parameters, which are equal on all nodes.
  virtual void initialize(Vec parameters) const = 0;
  // Writes the gradient of this step's batch at node.model() to node.gradient().
  virtual BatchResult compute_gradient(Node& node, long step, Vec buffers) = 0;
  [[nodiscard]] virtual Totals evaluate(ConstVec parameters, Vec buffers) const = 0;
  // Returns the exact minimizer, or an empty vector if it is unknown.
  [[nodiscard]] virtual ConstVec optimum() const = 0;
  [[nodiscard]] virtual int batches_per_step() const = 0;
};

}  // namespace tacit
