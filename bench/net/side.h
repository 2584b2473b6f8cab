// One side of a network benchmark: a job's operation, repeated long enough to detect background load.
#pragma once

#include "bench/benchmark.h"
#include "bench/net/job.h"

namespace tacit::bench {

constexpr std::size_t kib = 1024, mib = 1024 * kib;

// Formats a size as "64 B", "4 KiB" or "16 MiB".
std::string size_text(std::size_t bytes);

struct Transfer {
  std::string operation;
  std::size_t bytes;
};

// Copyable. `ranks` must outlive it.
class JobSide {
 public:
  // Calibrates the number of rounds. Throws Error if the operation's result is wrong.
  JobSide(RankPipes& ranks, Transfer transfer, const MeasureOptions& options);

  // Returns the time per round.
  Timing operator()() const;
  // Returns the number of rounds per measurement.
  [[nodiscard]] double rounds() const { return static_cast<double>(rounds_ * batches_); }

 private:
  RankPipes* ranks_;
  Transfer transfer_;
  long rounds_ = 1, batches_ = 1;
};

// Returns a quick estimate of the time per round.
double estimate_round_seconds(RankPipes& ranks, const Transfer& transfer);

}  // namespace tacit::bench
