// The data model for a report's interactive charts: curves that share a legend and an x axis.
#pragma once

#include <string>
#include <vector>

#include "report/chart.h"

namespace tacit {

struct Column {
  std::string name;
  std::vector<double> mean;
  std::vector<double> deviation = {};  // over repetitions; empty for a single run
};

// The data of one legend entry. All columns have the same length.
struct Line {
  std::string name;
  std::vector<Column> columns;

  // Returns null if there is no such column.
  [[nodiscard]] const Column* column(const std::string& name) const;
};

struct XAxis {
  std::string column, label;
  bool log = false;
};

struct Plot {
  std::string title, help;
  std::string column;  // y axis
  bool log = false;
  XAxis x_axis = {};  // overrides the shared x axes if it names a column
  // Per line. Positions refer to the plot's own x axis if it has one, otherwise to steps.
  std::vector<std::vector<Mark>> marks = {};
};

struct ChartSet {
  std::vector<XAxis> x_axes;  // selectable x axes; the first is the default
  std::vector<Line> lines;
  std::vector<Plot> plots;
};

Chart to_chart(const ChartSet& charts, const Plot& plot);
// Converts each panel to a plot.
ChartSet to_chart_set(const Chart& chart);

// Returns the JSON that the page's script reads, escaped for embedding in HTML.
std::string to_script_json(const ChartSet& charts);

// Returns the row indices to keep when downsampling: both ends, and each column's minimum and maximum in each
// bucket. Returns at most `max_rows` indices, provided that this allows four per column.
std::vector<std::size_t> downsample_rows(const std::vector<const std::vector<double>*>& columns,
                                         std::size_t max_rows);

// Replaces each finite value with a centered, triangular-weighted mean of its finite neighbors, which removes
// oscillations shorter than about 1/16 of the series. Series of fewer than 16 values are left unchanged.
void apply_moving_average(std::vector<double>& values);

}  // namespace tacit
