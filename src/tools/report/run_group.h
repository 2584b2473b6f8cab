// Groups runs that differ only in their seed, and compares the groups by time to loss.
#pragma once

#include <span>
#include <string>
#include <vector>

#include "report/page.h"
#include "report/run_log.h"
#include "runner/table.h"

namespace tacit {

struct RunGroup {
  std::string name;  // unique among the groups
  std::vector<const RunLog*> runs;

  [[nodiscard]] const RunLog& first() const { return *runs.front(); }
  // Returns statistics of a field over the runs' final log records.
  [[nodiscard]] MeanStd last(std::string_view field) const;
};

// Returns the groups in order of first appearance.
std::vector<RunGroup> group_runs(std::span<const RunLog* const> runs);

// Returns the row indices to keep when downsampling: both ends, and each column's minimum and maximum in each
// bucket. Returns at most `max_rows` indices, provided that this allows four per column.
std::vector<std::size_t> downsample_rows(const std::vector<const std::vector<double>*>& columns,
                                         std::size_t max_rows);

// Replaces each finite value with a centered, triangular-weighted mean of its finite neighbors, which removes
// oscillations shorter than about 1/16 of the series. Series of fewer than 16 values are left unchanged.
void apply_moving_average(std::vector<double>& values);

// Returns the mean and standard deviation of the named columns over the runs, downsampled to at most
// `max_rows` rows. Columns listed in `smoothed` are replaced by their moving average first.
Line aggregate_columns(const RunGroup& group, std::span<const std::string_view> names, std::size_t max_rows,
                       std::span<const std::string_view> smoothed = {});

// The lowest loss that all converging groups reach, and the time at which each first reaches it.
struct TimeToLoss {
  std::string field;  // val/loss, val/mse or train/loss; empty if the runs are not comparable
  double threshold = unknown;
  std::vector<double> seconds;  // backend time per group; NaN if the loss is never reached
  std::size_t baseline = 0;     // index of the baseline: parallel SGD, or else the first group

  [[nodiscard]] double speedup(std::size_t group) const { return seconds[baseline] / seconds[group]; }
  // Returns a sentence that names the fastest method or states that none beats the baseline.
  [[nodiscard]] std::string conclusion(std::span<const RunGroup> groups) const;
};

TimeToLoss time_to_loss(std::span<const RunGroup> groups);

}  // namespace tacit
