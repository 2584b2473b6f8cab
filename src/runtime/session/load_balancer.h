// Divides the batch among sites in proportion to their speeds.
#pragma once

#include <span>

#include "session/step_record.h"

namespace tacit {

// Returns a partition with short steps, which keeps the micro-batches whole if that costs little. Every site
// with a positive speed gets a part, even if the batch has too few.
Partition best_partition(const tacit_batch& batch, std::span<const double> speeds);

// Starts with equal parts, and changes them if the step times stay unequal.
class LoadBalancer {
 public:
  // Returns the partition that applies from `step` on. `reports` are by rank.
  const Partition& update(long step, tacit_batch batch, std::span<const StepReport> reports);

 private:
  // The steps for which an imbalance must last. They double with each change, because new shapes may make the
  // script recompile.
  static constexpr long min_patience = 12;
  static constexpr long max_patience = 200;

  Partition equal_;  // of the sites that currently train
  Partition current_;
  long balanced_step_ = 0;
  long patience_ = min_patience;
};

}  // namespace tacit
