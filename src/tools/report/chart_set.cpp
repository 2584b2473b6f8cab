#include "report/chart_set.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>

#include "report/page.h"

namespace tacit {
namespace {

// Six significant digits exceed any screen's resolution.
void append_numbers(std::string& out, const std::vector<double>& numbers) {
  out += '[';
  for (std::size_t k = 0; k < numbers.size(); ++k) {
    if (k > 0) out += ',';
    if (std::isfinite(numbers[k])) {
      fmt::format_to(std::back_inserter(out), "{:.6g}", numbers[k]);
    } else {
      out += "null";
    }
  }
  out += ']';
}

void append(std::string& out, const Line& line) {
  out += fmt::format("{{\"name\":{},\"columns\":{{", script_literal(line.name));
  std::string deviations;
  for (const Column& column : line.columns) {
    if (&column != line.columns.data()) out += ',';
    out += script_literal(column.name) + ':';
    append_numbers(out, column.mean);
    if (column.deviation.empty()) continue;
    if (!deviations.empty()) deviations += ',';
    deviations += script_literal(column.name) + ':';
    append_numbers(deviations, column.deviation);
  }
  out += "},\"deviations\":{" + deviations + "}}";
}

std::string json_of(const XAxis& x_axis) {
  return fmt::format("{{\"column\":{},\"label\":{},\"log\":{}}}", script_literal(x_axis.column),
                     script_literal(x_axis.label), x_axis.log);
}

void append(std::string& out, const Plot& plot) {
  out += fmt::format("{{\"title\":{},\"column\":{},\"log\":{},\"xAxis\":{},\"marks\":[",
                     script_literal(plot.title), script_literal(plot.column), plot.log,
                     plot.x_axis.column.empty() ? "null" : json_of(plot.x_axis));
  for (std::size_t k = 0; k < plot.marks.size(); ++k) {
    out += k > 0 ? ",[" : "[";
    for (const Mark& mark : plot.marks[k]) {
      out += fmt::format("{}[{:.6g},{:.6g},{}]", &mark == plot.marks[k].data() ? "" : ",", mark.x, mark.y,
                         script_literal(mark.text));
    }
    out += ']';
  }
  out += "]}";
}

}  // namespace

const Column* Line::column(const std::string& column_name) const {
  const auto found = std::find_if(columns.begin(), columns.end(),
                                  [&](const Column& column) { return column.name == column_name; });
  return found == columns.end() ? nullptr : &*found;
}

Chart to_chart(const ChartSet& charts, const Plot& plot) {
  const auto& [x_axis, label, log] = plot.x_axis.column.empty() ? charts.x_axes.front() : plot.x_axis;
  Chart chart{plot.title, label, "", plot.log, {Panel{}}, log};
  for (std::size_t k = 0; k < charts.lines.size(); ++k) {
    Series series{charts.lines[k].name, {}, {}};
    const Column* x = charts.lines[k].column(x_axis);
    const Column* y = charts.lines[k].column(plot.column);
    if (x != nullptr && y != nullptr) {
      series.x = x->mean;
      series.y = y->mean;
      series.deviation = y->deviation;
    }
    if (k < plot.marks.size() && (x_axis == "step" || !plot.x_axis.column.empty()))
      series.marks = plot.marks[k];
    chart.panels.front().series.push_back(std::move(series));
  }
  return chart;
}

ChartSet to_chart_set(const Chart& chart) {
  ChartSet charts;
  for (std::size_t p = 0; p < chart.panels.size(); ++p) {
    const Panel& panel = chart.panels[p];
    const std::string x = fmt::format("x{}", p), y = fmt::format("y{}", p);
    const std::string& title = panel.title.empty() ? chart.title : panel.title;
    charts.plots.push_back({title, chart.y_label, y, chart.log_y, {x, chart.x_label, chart.log_x}, {}});
    for (const Series& series : panel.series) charts.plots.back().marks.push_back(series.marks);
    for (std::size_t k = 0; k < panel.series.size(); ++k) {
      const Series& series = panel.series[k];
      if (k == charts.lines.size()) charts.lines.push_back({series.name, {}});
      charts.lines[k].columns.push_back({x, series.x, {}});
      charts.lines[k].columns.push_back({y, series.y, series.deviation});
    }
  }
  return charts;
}

std::string to_script_json(const ChartSet& charts) {
  std::string out = "{\"xAxes\":[";
  for (const XAxis& x_axis : charts.x_axes) {
    out += (&x_axis == charts.x_axes.data() ? "" : ",") + json_of(x_axis);
  }
  out += "],\"lines\":[";
  for (const Line& line : charts.lines) {
    if (&line != charts.lines.data()) out += ',';
    append(out, line);
  }
  out += "],\"plots\":[";
  for (const Plot& plot : charts.plots) {
    if (&plot != charts.plots.data()) out += ',';
    append(out, plot);
  }
  return out + "]}";
}

std::vector<std::size_t> downsample_rows(const std::vector<const std::vector<double>*>& columns,
                                         std::size_t max_rows) {
  const std::size_t rows = columns.empty() ? 0 : columns.front()->size();
  std::vector<std::size_t> kept;
  if (rows <= max_rows) {
    for (std::size_t row = 0; row < rows; ++row) kept.push_back(row);
    return kept;
  }
  kept = {0, rows - 1};
  const std::size_t buckets = std::max<std::size_t>(1, (max_rows - 2) / (2 * columns.size()));
  for (std::size_t bucket = 0; bucket < buckets; ++bucket) {
    const std::size_t from = rows * bucket / buckets, to = rows * (bucket + 1) / buckets;
    for (const std::vector<double>* column : columns) {
      std::size_t min_row = rows, max_row = rows;
      for (std::size_t row = from; row < to; ++row) {
        const double value = (*column)[row];
        if (!std::isfinite(value)) continue;
        if (min_row == rows || value < (*column)[min_row]) min_row = row;
        if (max_row == rows || value > (*column)[max_row]) max_row = row;
      }
      if (min_row < rows) kept.insert(kept.end(), {min_row, max_row});
    }
  }
  std::sort(kept.begin(), kept.end());
  kept.erase(std::unique(kept.begin(), kept.end()), kept.end());
  return kept;
}

void apply_moving_average(std::vector<double>& values) {
  std::vector<std::size_t> rows;
  for (std::size_t row = 0; row < values.size(); ++row) {
    if (std::isfinite(values[row])) rows.push_back(row);
  }
  if (rows.size() < 16) return;
  const std::size_t radius = std::max<std::size_t>(3, rows.size() / 32);
  std::vector<double> prefix_sums(rows.size() + 1);
  // One box filter leaves a ripple unless its width is a multiple of the period; a second one suppresses it.
  for (int pass = 0; pass < 2; ++pass) {
    for (std::size_t k = 0; k < rows.size(); ++k) prefix_sums[k + 1] = prefix_sums[k] + values[rows[k]];
    for (std::size_t k = 0; k < rows.size(); ++k) {
      const std::size_t begin = k - std::min(k, radius), end = std::min(rows.size(), k + radius + 1);
      values[rows[k]] = (prefix_sums[end] - prefix_sums[begin]) / static_cast<double>(end - begin);
    }
  }
}

}  // namespace tacit
