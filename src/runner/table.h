// Numbers for readers: tables with aligned columns, means with their deviations, a curve in a line of text.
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
  std::size_t left = 1;  // so many first columns are flush left, the others flush right
};

// A line a row, with a rule below the header.
std::string print(const Table& table);

// A number with so many significant digits; "-" for one that is not known.
std::string cell(double value, int digits = 4);
// A share in percent, as "16.7%"; "-" for none and for one that is not known.
std::string percent(double share);
// A number as it stands between commas; empty unless it is finite.
std::string csv_cell(double value);

// A number over repetitions.
struct Spread {
  double mean = std::numeric_limits<double>::quiet_NaN();
  double deviation = 0;  // standard deviation; 0 for a single run
};
Spread spread_of(std::span<const double> values);
// "0.11 ± 0.0016", or the mean alone.
std::string cell(const Spread& spread);

// So many letters, low blocks for low values; on a scale of powers where all are above zero. Blanks as long
// as nothing is known.
std::string sparkline(std::span<const double> values, std::size_t letters);

}  // namespace tacit
