#include "bench/net/side.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>

#include "base/error.h"

namespace tacit::bench {
namespace {

constexpr double tolerance = 1e-5;
constexpr long most_batches = 5;
constexpr double look = 0.02;

// Returns the number of rounds that take about `total_s`.
long rounds_of(double once_s, double whole_s) {
  return std::max(1L, std::lround(whole_s / std::max(once_s, 1e-9)));
}

}  // namespace

std::string size_text(std::size_t bytes) {
  if (bytes >= mib) return fmt::format("{} MiB", bytes / mib);
  return bytes >= kib ? fmt::format("{} KiB", bytes / kib) : fmt::format("{} B", bytes);
}

double look_s(Ranks& ranks, const Task& task) {
  const double once_s = ranks.seconds(task.operation, task.bytes, 1, 2);
  if (once_s > look) return once_s;
  return ranks.seconds(task.operation, task.bytes, std::min(rounds_of(once_s, look), 1000L), 3);
}

JobSide::JobSide(Ranks& ranks, Task task, const Effort& effort) : ranks_(&ranks), task_(std::move(task)) {
  const double off = ranks.deviation(task_.operation, task_.bytes);
  if (!(off < tolerance)) {
    fail("bench: {} of {} bytes has a relative error of {:.2g}", task_.operation, task_.bytes, off);
  }
  const double once_s = look_s(ranks, task_);
  const double whole_s = effort.quick ? 0.02 : 0.25;
  batches_ = std::clamp(std::lround(whole_s / once_s), 1L, most_batches);
  rounds_ = rounds_of(once_s, whole_s / static_cast<double>(batches_));
}

Timing JobSide::operator()() const {
  // Warm up: TCP resets its congestion window after an idle period, which does not occur in training.
  if (rounds_ * batches_ == 1) (void)ranks_->seconds(task_.operation, task_.bytes, 1, 1);
  return with_child_cpu([&] { return ranks_->seconds(task_.operation, task_.bytes, rounds_, batches_); });
}

}  // namespace tacit::bench
