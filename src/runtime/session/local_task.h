// What a Synchronizer needs to know about a built-in task.
#pragma once

#include "method/node.h"

namespace tacit {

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
  [[nodiscard]] virtual Totals evaluate(ConstVec parameters, Vec buffers) const = 0;
  // Returns the exact minimizer, or an empty vector if it is unknown.
  [[nodiscard]] virtual ConstVec optimum() const = 0;
  [[nodiscard]] virtual int batches_per_step() const = 0;
};

}  // namespace tacit
