// Builds self-contained HTML pages that are readable without JavaScript and interactive with it.
#pragma once

#include <nlohmann/json_fwd.hpp>
#include <string>
#include <string_view>
#include <vector>

#include "report/chart.h"
#include "runner/table.h"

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

// Interactive charts that share a legend and an x axis.
struct ChartSet {
  std::vector<XAxis> x_axes;  // selectable x axes; the first is the default
  std::vector<Line> lines;
  std::vector<Plot> plots;
};

// Converts each panel to a plot.
ChartSet to_chart_set(const Chart& chart);

// Escapes text for HTML content or attributes, replacing invalid UTF-8.
std::string escape_html(std::string_view text);
// Returns a JavaScript literal that is safe inside a <script> element.
std::string script_literal(const nlohmann::json& value);

// Returns a table with sortable columns.
std::string html_table(const Table& table, std::string_view caption);

enum class PageMode : unsigned char { standalone, live };  // a live page subscribes to server updates

// `body` is HTML; `title` is plain text.
std::string html_page(const std::string& title, const std::string& body,
                      PageMode mode = PageMode::standalone);

// Returns the charts of a set, with their legend and the data for the page's script.
std::string chart_section(const ChartSet& charts, const std::string& title);

// Return the CSS and JavaScript embedded in the binary.
std::string_view page_style();
std::string_view page_script();

}  // namespace tacit
