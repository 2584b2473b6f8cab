// Groups runs that differ only in their seed, and compares the groups by time to loss.
#pragma once

#include <span>
#include <string>
#include <vector>

#include "report/record.h"
#include "report/sheet.h"
#include "runner/table.h"

namespace tacit {

struct Entry {
  std::string name;  // unique among the groups
  std::vector<const Record*> runs;

  [[nodiscard]] const Record& first() const { return *runs.front(); }
  // Returns statistics of a field over the runs' final log records.
  [[nodiscard]] Spread last(std::string_view field) const;
};

// Returns the groups in order of first appearance.
std::vector<Entry> entries_of(std::span<const Record* const> runs);

// Returns the mean and standard deviation of the named columns over the runs, downsampled to at most
// `max_rows` rows.
// Columns listed in `smoothed` are replaced by their moving average first.
Line line_of(const Entry& entry, std::span<const std::string_view> names, std::size_t most,
             std::span<const std::string_view> smoothed = {});

// The lowest loss that all converging groups reach, and the time at which each first reaches it.
struct Race {
  std::string field;  // val/loss, val/mse or train/loss; empty if the runs are not comparable
  double level = unknown;
  std::vector<double> seconds;  // backend time per group; NaN if the loss is never reached
  std::size_t base = 0;         // index of the baseline: parallel SGD, or else the first group

  [[nodiscard]] double speed_up(std::size_t entry) const { return seconds[base] / seconds[entry]; }
  // Returns a sentence that names the fastest method or states that none beats the baseline.
  [[nodiscard]] std::string finding(std::span<const Entry> entries) const;
};

Race race_of(std::span<const Entry> entries);

}  // namespace tacit
