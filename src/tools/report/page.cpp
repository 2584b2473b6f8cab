#include "report/page.h"

#include <fmt/format.h>

#include <nlohmann/json.hpp>

#include "session/json.h"

namespace tacit {

std::string escape_html(std::string_view text) {
  std::string clean = script_literal(text);  // only to replace invalid UTF-8
  clean = nlohmann::json::parse(clean).get<std::string>();
  std::string result;
  result.reserve(clean.size());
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
std::string script_literal(std::string_view text) {
  const std::string quoted = dump_json(nlohmann::ordered_json(text));
  std::string result;
  result.reserve(quoted.size());
  for (const char c : quoted) {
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
        "height=\"10\" "
        "aria-hidden=\"true\"><path class=\"series\" d=\"M1 5h28\"/></svg>{}</label>\n",
        series_class(k), k, escape_html(charts.lines[k].name));
  }
  out += "</div>\n<div class=\"grid\">\n";
  for (std::size_t k = 0; k < charts.plots.size(); ++k) {
    const Plot& plot = charts.plots[k];
    out +=
        fmt::format("<figure data-plot=\"{}\"><figcaption><h3>{}</h3><p>{}</p></figcaption>{}</figure>\n", k,
                    escape_html(plot.title), escape_html(plot.help), inline_svg(to_chart(charts, plot)));
  }
  return out + "</div>\n<script type=\"application/json\" class=\"chart-data\">" + to_script_json(charts) +
         "</script>\n</section>\n";
}

}  // namespace tacit
