// Renders line charts as SVG, with side-by-side panels, one legend and colorblind-safe line styles.
#pragma once

#include <string>
#include <vector>

namespace tacit {

struct Mark {
  double x = 0, y = 0;
  std::string text;  // tooltip
};

struct Series {
  std::string name;
  std::vector<double> x, y;            // non-finite points are skipped
  std::vector<double> deviation = {};  // of y, drawn as a band; may be empty
  std::vector<Mark> marks = {};
};

struct Panel {
  std::string title;
  std::vector<Series> series;
};

struct Chart {
  std::string title, x_label, y_label;
  bool log_y = false;
  std::vector<Panel> panels;  // share both axes; series with the same index share a color
  bool log_x = false;
};

// Returns a standalone SVG document.
std::string svg(const Chart& chart);
// Renders a single-panel chart for a page that supplies the legend, title and colors (see chart_style()).
std::string inline_svg(const Chart& chart);

// Return the CSS class of the series with this index, and the CSS rules for all such classes.
std::string series_class(std::size_t index);
std::string chart_style();

}  // namespace tacit
