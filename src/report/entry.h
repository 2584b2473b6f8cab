// Runs that differ in nothing but their seed, as one line of a report; and who of them gets to the same loss
// first.
#pragma once

#include <span>
#include <string>
#include <vector>

#include "report/record.h"
#include "report/sheet.h"
#include "runner/table.h"

namespace tacit {

struct Entry {
  std::string name;  // tells it from the other entries
  std::vector<const Record*> runs;

  [[nodiscard]] const Record& first() const { return *runs.front(); }
  // Over the last samples of the runs.
  [[nodiscard]] Spread last(std::string_view field) const;
};

// In the order in which they come first.
std::vector<Entry> entries_of(std::span<const Record* const> runs);

// The columns that are asked for, means and deviations over the runs, at no more rows than `most`.
Line line_of(const Entry& entry, std::span<const std::string_view> names, std::size_t most);

// The lowest loss that all reach whose loss has fallen, and when each has it first.
struct Race {
  std::string field;  // val/loss, val/mse or train/loss: what the runs have; empty: nothing to compare
  double level = unknown;
  std::vector<double> seconds;  // by the world's clock, an entry each; unknown where it never gets there
  std::size_t base = 0;         // what others are measured against: parallel SGD, or the first

  [[nodiscard]] double speed_up(std::size_t entry) const { return seconds[base] / seconds[entry]; }
  // In a sentence or two: what is fastest, or that talking less does not pay here.
  [[nodiscard]] std::string finding(std::span<const Entry> entries) const;
};

Race race_of(std::span<const Entry> entries);

}  // namespace tacit
