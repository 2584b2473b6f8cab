#include "bench/net/side.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>

#include "base/error.h"

namespace tacit::bench {
namespace {

constexpr double tolerance = 1e-5;
constexpr long max_batches = 5;
constexpr double estimate_budget_s = 0.02;

// Returns the number of rounds that take about `total_s`.
long rounds_of(double once_s, double total_s) {
  return std::max(1L, std::lround(total_s / std::max(once_s, 1e-9)));
}

}  // namespace

std::string size_text(std::size_t bytes) {
  if (bytes >= mib) return fmt::format("{} MiB", bytes / mib);
  return bytes >= kib ? fmt::format("{} KiB", bytes / kib) : fmt::format("{} B", bytes);
}

double estimate_round_seconds(RankPipes& ranks, const Transfer& transfer) {
  const double once_s = ranks.seconds(transfer.operation, transfer.bytes, 1, 2);
  if (once_s > estimate_budget_s) return once_s;
  return ranks.seconds(transfer.operation, transfer.bytes,
                       std::min(rounds_of(once_s, estimate_budget_s), 1000L), 3);
}

JobSide::JobSide(RankPipes& ranks, Transfer transfer, const MeasureOptions& options)
    : ranks_(&ranks), transfer_(std::move(transfer)) {
  const double error = ranks.max_error(transfer_.operation, transfer_.bytes);
  if (!(error < tolerance)) {
    fail("bench: {} of {} bytes has a relative error of {:.2g}", transfer_.operation, transfer_.bytes, error);
  }
  const double once_s = estimate_round_seconds(ranks, transfer_);
  const double total_s = options.quick ? 0.02 : 0.25;
  batches_ = std::clamp(std::lround(total_s / once_s), 1L, max_batches);
  rounds_ = rounds_of(once_s, total_s / static_cast<double>(batches_));
}

Timing JobSide::operator()() const {
  // Warm up: TCP resets its congestion window after an idle period, which does not occur in training.
  if (rounds_ * batches_ == 1) (void)ranks_->seconds(transfer_.operation, transfer_.bytes, 1, 1);
  return with_child_cpu(
      [&] { return ranks_->seconds(transfer_.operation, transfer_.bytes, rounds_, batches_); });
}

}  // namespace tacit::bench
