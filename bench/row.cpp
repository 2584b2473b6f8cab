#include <fmt/format.h>

#include <nlohmann/json.hpp>

#include "bench/benchmark.h"

namespace tacit::bench {
namespace {

std::string target_text(const Target& target) {
  if (target.side == Target::Side::none) return "";
  return fmt::format("{} {:g}", target.side == Target::Side::at_least ? ">=" : "<=", target.ratio);
}

std::string outcome(const Row& row) {
  if (row.target.side == Target::Side::none) return "";
  return meets_target(row) ? "ok" : "MISS";
}

std::string disturbance(const PairedStats& stats) {
  if (stats.disturbed == 0) return "";
  return fmt::format("{} of {} pairs disturbed, by up to {:.2f} cores", stats.disturbed, stats.pairs,
                     stats.background_cores);
}

}  // namespace

bool meets_target(const Row& row) {
  if (!row.error.empty()) return false;
  switch (row.target.side) {
    case Target::Side::at_least: return row.stats.low >= row.target.ratio;
    case Target::Side::at_most: return row.stats.high <= row.target.ratio;
    case Target::Side::none: break;
  }
  return true;
}

std::string text(const Row& row) {
  if (!row.error.empty()) return fmt::format("{:<26} no ratio: {}", row.name, row.error);
  const PairedStats& v = row.stats;
  std::string line = fmt::format("{:<26} {:>7.2f}  {:>7.2f} .. {:<7.2f} {:<8} {:<4}", row.name, v.ratio,
                                 v.low, v.high, target_text(row.target), outcome(row));
  line += row.limit_fraction > 0 ? fmt::format(" {:>4.0f} %  {}", 100 * row.limit_fraction, row.limit)
                                 : std::string();
  for (const std::string& more : {row.note, disturbance(v)}) {
    if (!more.empty()) line += (line.ends_with(' ') ? " " : "; ") + more;
  }
  return line;
}

nlohmann::json json(const Row& row) {
  nlohmann::json result = {{"name", row.name}, {"note", row.note}, {"target", target_text(row.target)}};
  if (!row.details.empty()) result["details"] = row.details;
  const PairedStats& v = row.stats;
  result["pairs"] = v.pairs;
  result["disturbed_pairs"] = v.disturbed;
  result["background_cores"] = v.background_cores;
  if (!row.error.empty()) {
    result["error"] = row.error;
    return result;
  }
  result.update({{"ratio", v.ratio},
                 {"low", v.low},
                 {"high", v.high},
                 {"met", meets_target(row)},
                 {"first_s", v.first_s},
                 {"second_s", v.second_s},
                 {"limit", row.limit}});
  result["fraction_of_limit"] =
      row.limit_fraction > 0 ? nlohmann::json(row.limit_fraction) : nlohmann::json();
  return result;
}

}  // namespace tacit::bench
