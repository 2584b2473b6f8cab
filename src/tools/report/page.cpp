#include "report/page.h"

#include <fmt/format.h>

#include <algorithm>
#include <nlohmann/json.hpp>

#include "base/text.h"

namespace tacit {

// The data that the page's script reads.
NLOHMANN_DEFINE_TYPE_NON_INTRUSIVE(Mark, x, y, text)
NLOHMANN_DEFINE_TYPE_NON_INTRUSIVE(XAxis, column, label, log)
NLOHMANN_DEFINE_TYPE_NON_INTRUSIVE(Plot, title, column, log, x_axis, marks)

// Keeps six significant digits, which exceed any screen's resolution. Non-finite values become null.
void to_json(nlohmann::json& json, const Line& line) {
  const auto rounded = [](std::vector<double> values) {
    for (double& value : values) value = parse_number<double>(fmt::format("{:.6g}", value)).value_or(value);
    return values;
  };
  json = {
      {"name", line.name}, {"columns", nlohmann::json::object()}, {"deviations", nlohmann::json::object()}};
  for (const Column& column : line.columns) {
    json["columns"][column.name] = rounded(column.mean);
    if (!column.deviation.empty()) json["deviations"][column.name] = rounded(column.deviation);
  }
}

namespace {

// Returns the static chart that is shown without JavaScript.
Chart to_chart(const ChartSet& charts, const Plot& plot) {
  const auto& [x_axis, label, log] = plot.x_axis.column.empty() ? charts.x_axes.front() : plot.x_axis;
  Chart chart{plot.title, label, "", plot.log, {Panel{}}, log};
  for (std::size_t k = 0; k < charts.lines.size(); ++k) {
    const Line& line = charts.lines[k];
    const Column *x = line.column(x_axis), *y = line.column(plot.column);
    Series& series = chart.panels.front().series.emplace_back();
    if (x != nullptr && y != nullptr) series = {line.name, x->mean, y->mean, y->deviation};
    if (k < plot.marks.size() && (x_axis == "step" || !plot.x_axis.column.empty()))
      series.marks = plot.marks[k];
  }
  return chart;
}

}  // namespace

const Column* Line::column(const std::string& column_name) const {
  const auto found = std::ranges::find(columns, column_name, &Column::name);
  return found == columns.end() ? nullptr : &*found;
}

ChartSet to_chart_set(const Chart& chart) {
  ChartSet charts;
  for (std::size_t p = 0; p < chart.panels.size(); ++p) {
    const Panel& panel = chart.panels[p];
    const std::string x = fmt::format("x{}", p), y = fmt::format("y{}", p);
    const std::string& title = panel.title.empty() ? chart.title : panel.title;
    charts.plots.push_back({title, chart.y_label, y, chart.log_y, {x, chart.x_label, chart.log_x}, {}});
    for (std::size_t k = 0; k < panel.series.size(); ++k) {
      const Series& series = panel.series[k];
      charts.plots.back().marks.push_back(series.marks);
      if (k == charts.lines.size()) charts.lines.push_back({series.name, {}});
      charts.lines[k].columns.push_back({x, series.x, {}});
      charts.lines[k].columns.push_back({y, series.y, series.deviation});
    }
  }
  return charts;
}

std::string escape_html(std::string_view text) {
  const auto clean =
      nlohmann::json::parse(script_literal(text)).get<std::string>();  // replaces invalid UTF-8
  std::string result;
  for (const char c : clean) {
    switch (c) {
      case '&': result += "&amp;"; break;
      case '<': result += "&lt;"; break;
      case '>': result += "&gt;"; break;
      case '"': result += "&quot;"; break;
      case '\'': result += "&#39;"; break;
      default:
        if (static_cast<unsigned char>(c) >= ' ' || c == '\n' || c == '\t') result += c;
    }
  }
  return result;
}

// Escapes '<' because "</script>" and "<!--" would break out of the script element.
std::string script_literal(const nlohmann::json& value) {
  std::string result;
  for (const char c : value.dump(-1, ' ', false, nlohmann::json::error_handler_t::replace)) {
    if (c == '<') {
      result += "\\u003c";
    } else {
      result += c;
    }
  }
  return result;
}

std::string html_table(const Table& table, std::string_view caption) {
  const auto style = [&](std::size_t column) { return column < table.left_aligned ? " class=\"left\"" : ""; };
  std::string out = fmt::format(
      "<div class=\"wide\"><table class=\"sortable\"><caption>{}</caption><thead><tr>", escape_html(caption));
  for (std::size_t k = 0; k < table.header.size(); ++k) {
    out += fmt::format("<th scope=\"col\"{}>{}</th>", style(k), escape_html(table.header[k]));
  }
  out += "</tr></thead><tbody>\n";
  for (const auto& row : table.rows) {
    out += "<tr>";
    for (std::size_t k = 0; k < row.size(); ++k) {
      out += k == 0 ? fmt::format("<th scope=\"row\" class=\"left\">{}</th>", escape_html(row[k]))
                    : fmt::format("<td{}>{}</td>", style(k), escape_html(row[k]));
    }
    out += "</tr>\n";
  }
  return out + "</tbody></table></div>\n";
}

std::string html_page(const std::string& title, const std::string& body, PageMode mode) {
  const bool live = mode == PageMode::live;
  return fmt::format(
      "<!DOCTYPE html>\n<html lang=\"en\"{}>\n<head>\n<meta charset=\"utf-8\">\n<title>{}</title>\n"
      "<meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n"
      // Block all external requests, whatever the run names contain.
      "<meta http-equiv=\"Content-Security-Policy\" content=\"default-src 'none'; style-src 'unsafe-inline'; "
      "script-src 'unsafe-inline'; connect-src {}; img-src data:\">\n"
      "<link rel=\"icon\" href=\"data:,\">\n<style>\n{}{}</style>\n</head>\n<body>\n<main>\n{}</main>\n"
      "<script>\n{}</script>\n</body>\n</html>\n",
      live ? " data-live" : "", escape_html(title), live ? "'self'" : "'none'", page_style(), chart_style(),
      body, page_script());
}

std::string chart_section(const ChartSet& charts, const std::string& title) {
  std::string out = fmt::format(
      "<section class=\"charts\"><h2>{}</h2>\n<div class=\"controls\"></div>\n<div class=\"legend\">",
      escape_html(title));
  for (std::size_t k = 0; k < charts.lines.size(); ++k) {
    out += fmt::format(
        "<label class=\"{}\"><input type=\"checkbox\" checked data-line=\"{}\"><svg width=\"30\" "
        "height=\"10\" aria-hidden=\"true\"><path class=\"series\" d=\"M1 5h28\"/></svg>{}</label>\n",
        series_class(k), k, escape_html(charts.lines[k].name));
  }
  out += "</div>\n<div class=\"grid\">\n";
  for (std::size_t k = 0; k < charts.plots.size(); ++k) {
    const Plot& plot = charts.plots[k];
    out +=
        fmt::format("<figure data-plot=\"{}\"><figcaption><h3>{}</h3><p>{}</p></figcaption>{}</figure>\n", k,
                    escape_html(plot.title), escape_html(plot.help), inline_svg(to_chart(charts, plot)));
  }
  const nlohmann::json data = {{"x_axes", charts.x_axes}, {"lines", charts.lines}, {"plots", charts.plots}};
  return out + "</div>\n<script type=\"application/json\" class=\"chart-data\">" + script_literal(data) +
         "</script>\n</section>\n";
}

}  // namespace tacit
