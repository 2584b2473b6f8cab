// Text formatting of results: aligned tables, means with standard deviations, and sparklines.
#pragma once

#include <limits>
#include <span>
#include <string>
#include <vector>

#include "base/median.h"

namespace tacit {

struct Table {
  std::vector<std::string> header;
  std::vector<std::vector<std::string>> rows;
  std::size_t left = 1;  // number of leading left-aligned columns; the rest are right-aligned
};

// Formats one line per row, with a rule below the header.
std::string print(const Table& table);

// Formats a value with `digits` significant digits, or "-" for NaN.
std::string cell(double value, int digits = 4);
// Formats a fraction as e.g. "16.7%", or "-" for zero and NaN.
std::string percent(double share);
// Formats a value for CSV. Non-finite values give an empty string.
std::string csv_cell(double value);

// The mean and standard deviation of repeated measurements.
struct Spread {
  double mean = std::numeric_limits<double>::quiet_NaN();
  double deviation = 0;  // 0 for a single run
};
Spread spread_of(std::span<const double> values);
// Formats as "0.11 ± 0.0016", or only the mean if the deviation is zero.
std::string cell(const Spread& spread);

// Returns a sparkline of `num_chars` characters, on a log scale if all values are positive. It is blank if no
// value is finite.
std::string sparkline(std::span<const double> values, std::size_t letters);

}  // namespace tacit
