#include "runner/table.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <string_view>

namespace tacit {
namespace {

// Returns the number of characters in UTF-8 text.
std::size_t width(const std::string& text) {
  return static_cast<std::size_t>(std::count_if(
      text.begin(), text.end(), [](char c) { return (static_cast<unsigned char>(c) & 0xC0) != 0x80; }));
}

std::string row(const std::vector<std::string>& cells, const std::vector<std::size_t>& widths,
                std::size_t left_aligned) {
  std::string line;
  for (std::size_t k = 0; k < cells.size(); ++k) {
    const std::string space(widths[k] - width(cells[k]), ' ');
    if (k > 0) line += "  ";
    line += k < left_aligned ? cells[k] + space : space + cells[k];
  }
  line.erase(line.find_last_not_of(' ') + 1);
  return line + '\n';
}

}  // namespace

std::string print(const Table& table) {
  std::vector<std::size_t> widths;
  for (const std::string& title : table.header) widths.push_back(width(title));
  for (const auto& cells : table.rows) {
    for (std::size_t k = 0; k < cells.size(); ++k) widths[k] = std::max(widths[k], width(cells[k]));
  }
  std::vector<std::string> rule;
  for (const std::size_t w : widths) rule.emplace_back(w, '-');
  std::string text = row(table.header, widths, table.left_aligned) + row(rule, widths, table.left_aligned);
  for (const auto& cells : table.rows) text += row(cells, widths, table.left_aligned);
  return text;
}

std::string format_cell(double value, int digits) {
  if (std::isnan(value)) return "-";
  return fmt::format("{:.{}g}", value, digits);
}

std::string format_percent(double fraction) {
  return std::isnan(fraction) || fraction == 0 ? "-" : fmt::format("{:.3g}%", 100 * fraction);
}

std::string csv_cell(double value) {
  return std::isfinite(value) ? fmt::format("{}", value) : "";
}

MeanStd mean_std(std::span<const double> values) {
  if (values.empty()) return {};
  const auto count = static_cast<double>(values.size());
  double sum = 0, squares = 0;
  for (const double value : values) sum += value;
  const double mean = sum / count;
  for (const double value : values) squares += (value - mean) * (value - mean);
  const double stddev = values.size() > 1 ? std::sqrt(squares / (count - 1)) : 0;
  return {mean, stddev < 1e-9 * std::abs(mean) ? 0 : stddev};  // ignore rounding noise
}

std::string format_cell(const MeanStd& stats) {
  return stats.stddev > 0 ? fmt::format("{} ± {}", format_cell(stats.mean), format_cell(stats.stddev, 2))
                          : format_cell(stats.mean);
}

std::string sparkline(std::span<const double> values, std::size_t num_chars) {
  constexpr std::array<std::string_view, 8> blocks = {"▁", "▂", "▃", "▄", "▅", "▆", "▇", "█"};
  std::vector<double> finite;
  std::copy_if(values.begin(), values.end(), std::back_inserter(finite),
               [](double value) { return std::isfinite(value); });
  if (finite.empty()) return std::string(num_chars, ' ');
  if (*std::min_element(finite.begin(), finite.end()) > 0) {
    for (double& value : finite) value = std::log(value);
  }
  const auto [low, high] = std::minmax_element(finite.begin(), finite.end());
  const double minimum = *low, span = *high - *low;
  std::string text;
  for (std::size_t k = 0; k < num_chars; ++k) {
    const double value = finite[k * finite.size() / num_chars];
    text += blocks[span > 0 ? static_cast<std::size_t>(7.999 * (value - minimum) / span) : 0];
  }
  return text;
}

std::string format_members(const std::vector<Member>& members) {
  if (members.empty()) return "";
  using Row = std::array<std::string, 5>;
  const Row header = {"rank", "host", "pid", "address", "interface"};
  std::vector<Row> rows;
  std::array<std::size_t, header.size()> widths{};
  for (std::size_t rank = 0; rank < members.size(); ++rank) {
    const Member& member = members[rank];
    const Row row = {std::to_string(rank), member.host, std::to_string(member.pid), member.address,
                     member.interface};
    rows.push_back(row);
    for (std::size_t i = 0; i < row.size(); ++i) widths[i] = std::max(widths[i], row[i].size());
  }
  rows.insert(rows.begin(), header);
  std::string text;
  for (const Row& row : rows) {
    std::string line;
    for (std::size_t i = 0; i < row.size(); ++i) {
      if (widths[i] > 0) line += fmt::format("{:<{}}  ", row[i], std::max(widths[i], header[i].size()));
    }
    text += line.substr(0, line.find_last_not_of(' ') + 1) + "\n";
  }
  return text;
}

}  // namespace tacit
