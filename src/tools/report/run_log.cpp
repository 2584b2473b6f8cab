#include "report/run_log.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <fstream>
#include <functional>
#include <nlohmann/json.hpp>

#include "base/error.h"
#include "files/json.h"
#include "session/measurement.h"

namespace tacit {
namespace {

using nlohmann::json;

constexpr std::size_t max_tail_bytes = 256;  // bytes compared to detect a rewritten file
constexpr std::size_t max_text_bytes = 200;  // longer names and settings are truncated
constexpr std::size_t max_warning_bytes = 1000;

// The file is untrusted, so these accessors treat a value of the wrong type as missing. Indexing a non-const
// JSON object with a missing key yields null.
std::string string_value(const json& value, std::size_t max_bytes = max_text_bytes) {
  if (!value.is_string()) return "";
  const auto& text = value.get_ref<const std::string&>();
  if (text.size() <= max_bytes) return text;
  std::size_t end = max_bytes;
  // keep UTF-8 sequences whole
  while (end > 0 && (static_cast<unsigned char>(text[end]) & 0xC0U) == 0x80U) --end;
  return text.substr(0, end) + "...";
}

double number_value(const json& value, double fallback = unknown) {
  return value.is_number() ? value.get<double>() : fallback;
}

long integer_value(const json& value, long fallback = 0) {
  const double number = number_value(value);
  return std::abs(number) < 1e18 ? static_cast<long>(number) : fallback;
}

std::span<const json> array_value(const json& value) {
  if (!value.is_array()) return {};
  return value.get_ref<const json::array_t&>();
}

void parse_header(RunLog& log, json& line) {
  constexpr std::size_t max_recipe_bytes = 20000, max_host_bytes = 2000;
  log.method = string_value(line["method"]);
  log.task = string_value(line["task"]);
  log.backend = string_value(line["backend"]);
  log.recipe = string_value(line["recipe_toml"], max_recipe_bytes);
  log.nodes = integer_value(line["nodes"], 1);
  log.steps = integer_value(line["steps"]);
  log.seed = integer_value(line["seed"]);
  log.simulated_time = line["simulated_time"] == true;
  log.has_perplexity = line["has_perplexity"] == true;
  if (line["recipe"].is_object()) log.topology = string_value(line["recipe"]["topology"]);
  for (const json& item : array_value(line["warnings"]))
    log.warnings.push_back(string_value(item, max_warning_bytes));
  if (!line["host"].is_object()) return;
  for (const auto& [key, value] : line["host"].items())
    log.host.emplace(key, value.is_string() ? string_value(value, max_host_bytes) : value.dump());
}

RankStats parse_rank_stats(json& line) {
  RankStats stats;
  stats.step = integer_value(line["step"]);
  const auto counts = array_value(line["steps"]);
  for (std::size_t k = 0; k < std::min(counts.size(), stats.step_histogram.size()); ++k)
    stats.step_histogram[k] = number_value(counts[k], 0);
  stats.total_step_s = number_value(line["steps_seconds"], 0);
  const auto set = [&](const char* key, const auto& field) {
    const auto values = array_value(line[key]);
    const std::size_t count = std::min<std::size_t>(values.size(), StatsCollector::max_listed_nodes);
    stats.nodes.resize(std::max(stats.nodes.size(), count));
    for (std::size_t k = 0; k < count; ++k) std::invoke(field, stats.nodes[k]) = number_value(values[k], 0);
  };
  set("compute_seconds", &RankStats::NodeCounters::compute_s);
  set("mixing_seconds", &RankStats::NodeCounters::mixing_s);
  set("exposed_seconds", &RankStats::NodeCounters::wait_s);
  set("gradients_bytes", [](RankStats::NodeCounters& node) -> double& { return node.bytes[0]; });
  set("gossip_bytes", [](RankStats::NodeCounters& node) -> double& { return node.bytes[1]; });
  set("averages_bytes", [](RankStats::NodeCounters& node) -> double& { return node.bytes[2]; });
  return stats;
}

// Records a membership change. The first few are also listed as warnings.
void parse_membership(RunLog& log, json& line) {
  constexpr long max_warnings = 20;
  MembershipChange change;
  change.step = integer_value(line["step"]);
  change.generation = integer_value(line["generation"], 1);
  change.members = line.value("members", std::vector<int>());
  change.lost = line.value("lost", std::vector<int>());
  change.joined = line.value("joined", std::vector<int>());
  change.reason = string_value(line["reason"], max_warning_bytes);
  log.members = std::ssize(change.members);
  log.generation = change.generation;
  if (change.generation <= max_warnings) log.warnings.push_back(describe(change));
}

// Returns the log file to read. A non-empty partial file is newer than a complete one.
std::filesystem::path current_log_path(const std::filesystem::path& directory) {
  const auto complete = directory / "run.jsonl", partial = directory / "run.jsonl.partial";
  std::error_code ignored;
  const bool use_partial =
      std::filesystem::exists(partial) &&
      (std::filesystem::file_size(partial, ignored) > 0 || !std::filesystem::exists(complete));
  return use_partial ? partial : complete;
}

}  // namespace

const std::vector<double>& RunLog::column(std::string_view name) const {
  static const std::vector<double> none;
  for (std::size_t k = 0; k < columns.size(); ++k) {
    if (metric_fields()[k].name != name) continue;
    const auto& all = columns[k];
    return std::any_of(all.begin(), all.end(), [](double item) { return std::isfinite(item); }) ? all : none;
  }
  return none;
}

double RunLog::last(std::string_view name) const {
  const std::vector<double>& all = column(name);
  return all.empty() ? unknown : all.back();
}

std::string RunLog::host_property(const std::string& key) const {
  return host.contains(key) ? host.at(key) : "";
}

std::string RunLog::caveat() const {
  const std::vector<double>& logged_steps = column("step");
  const long last = logged_steps.empty() ? 0 : static_cast<long>(logged_steps.back());
  std::string text;
  if (stop_reason.empty()) {
    text = fmt::format("is incomplete at step {}{}: it is still running or was interrupted.", last,
                       steps > 0 ? fmt::format(" of {}", steps) : "");
  } else if (stop_reason != "finished" && stop_reason != "target_reached") {
    text = fmt::format("{} at step {} of {}.",
                       stop_reason == "out_of_data" ? "ran out of data" : "was stopped", last, steps);
  }
  if (malformed_lines > 0) {
    text +=
        fmt::format("{}{} malformed line{} in its log {} skipped.", text.empty() ? "" : " ", malformed_lines,
                    malformed_lines == 1 ? "" : "s", malformed_lines == 1 ? "was" : "were");
  }
  return text;
}

RunLogReader::RunLogReader(std::filesystem::path directory) : directory_(std::move(directory)) {
  reset();
}

void RunLogReader::reset() {
  offset_ = 0;
  partial_line_.clear();
  tail_.clear();
  version_checked_ = false;
  log_ = {};
  log_.directory = directory_;
  log_.columns.resize(metric_fields().size());
}

bool RunLogReader::read_new_records() {
  const auto path = current_log_path(directory_);
  std::ifstream file(path, std::ios::binary);
  if (!file) fail("no run found in {}: neither run.jsonl nor run.jsonl.partial exists", directory_.string());
  // Start over if the bytes read last have changed. Another run may have reused the directory, or this run
  // may have rolled back to a checkpoint.
  std::string current_tail(tail_.size(), '\0');
  file.seekg(static_cast<std::streamoff>(offset_ - tail_.size()));
  file.read(current_tail.data(), std::ssize(current_tail));
  if (current_tail != tail_) reset();
  const bool ended = path.extension() == ".jsonl" && path_ != path;
  path_ = path;
  file.clear();
  file.seekg(static_cast<std::streamoff>(offset_));
  const std::string text(std::istreambuf_iterator<char>(file), {});
  if (text.empty()) return ended;
  offset_ += text.size();
  partial_line_ += text;
  tail_.append(text, text.size() > max_tail_bytes ? text.size() - max_tail_bytes : 0);
  if (tail_.size() > max_tail_bytes) tail_.erase(0, tail_.size() - max_tail_bytes);
  std::size_t from = 0;
  for (std::size_t end; (end = partial_line_.find('\n', from)) != std::string::npos; from = end + 1) {
    parse_line(std::string_view(partial_line_).substr(from, end - from));
  }
  partial_line_.erase(0, from);
  if (path.extension() == ".jsonl" && !partial_line_.empty()) ++log_.malformed_lines;  // truncated last line
  return true;
}

void RunLogReader::parse_line(std::string_view text) {
  json line = json::parse(text, nullptr, false);
  if (line.is_object() && !version_checked_) {
    try {
      check_run_format({{"format_version", integer_value(line["format_version"], 1)}}, path_.string());
    } catch (const RuntimeError&) {
      reset();  // so that the next call fails too
      throw;
    }
    version_checked_ = true;
  }
  const std::string type = line.is_object() ? string_value(line["type"]) : "";
  if (type == "run") {
    parse_header(log_, line);
  } else if (type == "metrics") {
    for (std::size_t k = 0; k < metric_fields().size(); ++k)
      log_.columns[k].push_back(number_value(line[std::string(metric_fields()[k].name)]));
  } else if (type == "period") {
    log_.changes.push_back({integer_value(line["step"]), integer_value(line["from"]),
                            integer_value(line["to"]), string_value(line["reason"]),
                            number_value(line["value"])});
  } else if (type == "members") {
    parse_membership(log_, line);
  } else if (type == "warning") {
    log_.warnings.push_back(string_value(line["text"], max_warning_bytes));
  } else if (type == "rank_stats") {
    log_.rank_stats.add(parse_rank_stats(line));
  } else if (type == "summary") {
    log_.stop_reason = string_value(line["stop_reason"]);
  } else if (!text.empty()) {
    ++log_.malformed_lines;
  }
}

void sort_by_start(std::vector<const RunLog*>& runs) {
  std::ranges::stable_sort(runs, {}, [](const RunLog* run) { return run->host_property("time"); });
}

std::vector<std::filesystem::path> find_run_directories(const std::vector<std::string>& paths) {
  const auto has_run = [](const std::filesystem::path& directory) {
    return std::filesystem::exists(directory / "run.jsonl") ||
           std::filesystem::exists(directory / "run.jsonl.partial");
  };
  std::vector<std::filesystem::path> all;
  for (const std::string& text : paths) {
    std::filesystem::path path = text;
    if (path.filename().string().starts_with("run.jsonl")) path = path.parent_path();
    if (path.empty()) path = ".";
    std::vector<std::filesystem::path> found;
    if (has_run(path)) {
      found.push_back(path);
    } else if (std::filesystem::is_directory(path)) {
      for (const auto& entry : std::filesystem::recursive_directory_iterator(path)) {
        if (entry.is_directory() && has_run(entry.path())) found.push_back(entry.path());
      }
    }
    if (found.empty())
      fail("no run found in {}; pass a directory written by `tacit run`, `compare` or `launch --log-dir`",
           text);
    std::sort(found.begin(), found.end());
    for (const auto& directory : found) {
      const auto same = [&](const std::filesystem::path& item) {
        return std::filesystem::equivalent(item, directory);
      };
      if (std::none_of(all.begin(), all.end(), same)) all.push_back(directory);
    }
  }
  return all;
}

}  // namespace tacit
