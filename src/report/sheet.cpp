#include "report/sheet.h"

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
  out += fmt::format("{{\"name\":{},\"columns\":{{", script_text(line.name));
  std::string deviations;
  for (const Column& column : line.columns) {
    if (&column != line.columns.data()) out += ',';
    out += script_text(column.name) + ':';
    append_numbers(out, column.mean);
    if (column.deviation.empty()) continue;
    if (!deviations.empty()) deviations += ',';
    deviations += script_text(column.name) + ':';
    append_numbers(deviations, column.deviation);
  }
  out += "},\"deviations\":{" + deviations + "}}";
}

std::string json_of(const Across& across) {
  return fmt::format("{{\"column\":{},\"label\":{},\"log\":{}}}", script_text(across.column),
                     script_text(across.label), across.log);
}

void append(std::string& out, const Plot& plot) {
  out += fmt::format("{{\"title\":{},\"column\":{},\"log\":{},\"xAxis\":{},\"marks\":[",
                     script_text(plot.title), script_text(plot.column), plot.log,
                     plot.across.column.empty() ? "null" : json_of(plot.across));
  for (std::size_t k = 0; k < plot.marks.size(); ++k) {
    out += k > 0 ? ",[" : "[";
    for (const Mark& mark : plot.marks[k]) {
      out += fmt::format("{}[{:.6g},{:.6g},{}]", &mark == plot.marks[k].data() ? "" : ",", mark.x, mark.y,
                         script_text(mark.text));
    }
    out += ']';
  }
  out += "]}";
}

}  // namespace

const Column* Line::column(const std::string& wanted) const {
  const auto found = std::find_if(columns.begin(), columns.end(),
                                  [&](const Column& column) { return column.name == wanted; });
  return found == columns.end() ? nullptr : &*found;
}

Chart chart_of(const Sheet& sheet, const Plot& plot) {
  const auto& [across, label, log] = plot.across.column.empty() ? sheet.across.front() : plot.across;
  Chart chart{plot.title, label, "", plot.log, {Panel{}}, log};
  for (std::size_t k = 0; k < sheet.lines.size(); ++k) {
    Series series{sheet.lines[k].name, {}, {}};
    const Column* x = sheet.lines[k].column(across);
    const Column* y = sheet.lines[k].column(plot.column);
    if (x != nullptr && y != nullptr) {
      series.x = x->mean;
      series.y = y->mean;
      series.deviation = y->deviation;
    }
    if (k < plot.marks.size() && (across == "step" || !plot.across.column.empty()))
      series.marks = plot.marks[k];
    chart.panels.front().series.push_back(std::move(series));
  }
  return chart;
}

Sheet sheet_of(const Chart& chart) {
  Sheet sheet;
  for (std::size_t p = 0; p < chart.panels.size(); ++p) {
    const Panel& panel = chart.panels[p];
    const std::string x = fmt::format("x{}", p), y = fmt::format("y{}", p);
    const std::string& title = panel.title.empty() ? chart.title : panel.title;
    sheet.plots.push_back({title, chart.y_label, y, chart.log_y, {x, chart.x_label, chart.log_x}, {}});
    for (const Series& series : panel.series) sheet.plots.back().marks.push_back(series.marks);
    for (std::size_t k = 0; k < panel.series.size(); ++k) {
      const Series& series = panel.series[k];
      if (k == sheet.lines.size()) sheet.lines.push_back({series.name, {}});
      sheet.lines[k].columns.push_back({x, series.x, {}});
      sheet.lines[k].columns.push_back({y, series.y, series.deviation});
    }
  }
  return sheet;
}

std::string data_of(const Sheet& sheet) {
  std::string out = "{\"xAxes\":[";
  for (const Across& across : sheet.across) {
    out += (&across == sheet.across.data() ? "" : ",") + json_of(across);
  }
  out += "],\"lines\":[";
  for (const Line& line : sheet.lines) {
    if (&line != sheet.lines.data()) out += ',';
    append(out, line);
  }
  out += "],\"plots\":[";
  for (const Plot& plot : sheet.plots) {
    if (&plot != sheet.plots.data()) out += ',';
    append(out, plot);
  }
  return out + "]}";
}

std::vector<std::size_t> telling_rows(const std::vector<const std::vector<double>*>& columns,
                                      std::size_t most) {
  const std::size_t rows = columns.empty() ? 0 : columns.front()->size();
  std::vector<std::size_t> kept;
  if (rows <= most) {
    for (std::size_t row = 0; row < rows; ++row) kept.push_back(row);
    return kept;
  }
  kept = {0, rows - 1};
  const std::size_t pieces = std::max<std::size_t>(1, (most - 2) / (2 * columns.size()));
  for (std::size_t piece = 0; piece < pieces; ++piece) {
    const std::size_t from = rows * piece / pieces, to = rows * (piece + 1) / pieces;
    for (const std::vector<double>* column : columns) {
      std::size_t least = rows, greatest = rows;
      for (std::size_t row = from; row < to; ++row) {
        const double value = (*column)[row];
        if (!std::isfinite(value)) continue;
        if (least == rows || value < (*column)[least]) least = row;
        if (greatest == rows || value > (*column)[greatest]) greatest = row;
      }
      if (least < rows) kept.insert(kept.end(), {least, greatest});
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
