// Text formatting of results: aligned tables, means with standard deviations, and sparklines.
#pragma once

#include <limits>
#include <span>
#include <string>
#include <vector>

#include "backends/status.h"
#include "base/median.h"

namespace tacit {

struct Table {
  std::vector<std::string> header;
  std::vector<std::vector<std::string>> rows;
  std::size_t left_aligned = 1;  // number of leading left-aligned columns; the rest are right-aligned
};

// Formats one line per row, with a rule below the header.
std::string print(const Table& table);

// Formats a value with `digits` significant digits, or "-" for NaN.
std::string format_cell(double value, int digits = 4);
// Formats a fraction as e.g. "16.7%", or "-" for zero and NaN.
std::string format_percent(double fraction);
// Formats a value for CSV. Non-finite values give an empty string.
std::string csv_cell(double value);

// The mean and standard deviation of repeated measurements.
struct MeanStd {
  double mean = std::numeric_limits<double>::quiet_NaN();
  double stddev = 0;  // 0 for a single run
};
MeanStd mean_std(std::span<const double> values);
// Formats as "0.11 ± 0.0016", or only the mean if the deviation is zero.
std::string format_cell(const MeanStd& stats);

// Returns a sparkline of `num_chars` characters, on a log scale if all values are positive. It is blank if no
// value is finite.
std::string sparkline(std::span<const double> values, std::size_t num_chars);

// Formats the members as a table with one row each. Empty columns are omitted.
std::string format_members(const std::vector<Member>& members);

}  // namespace tacit
