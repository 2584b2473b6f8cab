#include "report/run_log.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <fstream>
#include <nlohmann/json.hpp>

#include "base/error.h"
#include "session/json.h"
#include "session/log_record.h"
#include "session/measurement.h"

namespace tacit {
namespace {

using nlohmann::json;

constexpr std::size_t max_tail_bytes = 256;  // bytes compared to detect a rewritten file
constexpr std::size_t max_text_bytes = 200;  // longer names and settings are truncated
constexpr std::size_t max_warning_bytes = 1000;

// The file is untrusted, so a value of the wrong type is treated as missing.
std::string string_value(const json& value, std::size_t max_bytes = max_text_bytes) {
  if (!value.is_string()) return "";
  const auto& text = value.get_ref<const std::string&>();
  if (text.size() <= max_bytes) return text;
  std::size_t end = max_bytes;
  // keep UTF-8 sequences whole
  while (end > 0 && (static_cast<unsigned char>(text[end]) & 0xC0U) == 0x80U) --end;
  return text.substr(0, end) + "...";
}

std::string text_at(const json& object, const char* key, std::size_t max_bytes = max_text_bytes) {
  const auto found = object.find(key);
  return found == object.end() ? "" : string_value(*found, max_bytes);
}

double number_at(const json& object, std::string_view key) {
  const auto found = object.find(std::string(key));
  return found != object.end() && found->is_number() ? found->get<double>() : unknown;
}

long integer_at(const json& object, const char* key, long fallback) {
  const double value = number_at(object, key);
  return std::abs(value) < 1e18 ? static_cast<long>(value) : fallback;
}

std::vector<double> numbers_at(const json& object, const char* key) {
  std::vector<double> all;
  const auto found = object.find(key);
  if (found == object.end() || !found->is_array()) return all;
  for (const json& item : *found) all.push_back(item.is_number() ? item.get<double>() : 0);
  return all;
}

void parse_header(RunLog& log, const json& line) {
  constexpr std::size_t max_recipe_bytes = 20000;
  log.method = text_at(line, "method");
  log.task = text_at(line, "task");
  log.backend = text_at(line, "backend");
  log.recipe = text_at(line, "recipe_toml", max_recipe_bytes);
  log.nodes = integer_at(line, "nodes", 1);
  log.steps = integer_at(line, "steps", 0);
  log.seed = integer_at(line, "seed", 0);
  log.parameters = number_at(line, "parameters");
  log.simulated_time = line.value("simulated_time", json(false)) == json(true);
  log.has_perplexity = line.value("has_perplexity", json(false)) == json(true);
  if (const auto recipe = line.find("recipe"); recipe != line.end() && recipe->is_object())
    log.topology = text_at(*recipe, "topology");
  if (const auto warnings = line.find("warnings"); warnings != line.end() && warnings->is_array()) {
    for (const json& item : *warnings) log.warnings.push_back(string_value(item, max_warning_bytes));
  }
  const auto host = line.find("host");
  if (host == line.end() || !host->is_object()) return;
  for (const auto& [key, value] : host->items()) {
    log.host.emplace_back(key, value.is_string() ? string_value(value, 2000) : value.dump());
  }
}

void parse_metrics(RunLog& log, const json& line) {
  for (std::size_t k = 0; k < metric_fields().size(); ++k) {
    log.columns[k].push_back(number_at(line, metric_fields()[k].name));
  }
}

RankStats parse_rank_stats(const json& line) {
  RankStats rank_stats;
  rank_stats.step = integer_at(line, "step", 0);
  const std::vector<double> steps = numbers_at(line, "steps");
  std::copy_n(steps.begin(), std::min(steps.size(), rank_stats.step_histogram.size()),
              rank_stats.step_histogram.begin());
  const double seconds = number_at(line, "steps_seconds");
  rank_stats.total_step_s = std::isnan(seconds) ? 0 : seconds;
  const auto set = [&](const char* key, const auto& field) {
    const std::vector<double> numbers = numbers_at(line, key);
    rank_stats.nodes.resize(std::min<std::size_t>(StatsCollector::max_listed_nodes,
                                                  std::max(rank_stats.nodes.size(), numbers.size())));
    for (std::size_t k = 0; k < std::min(numbers.size(), rank_stats.nodes.size()); ++k) {
      field(rank_stats.nodes[k]) = numbers[k];
    }
  };
  set("compute_seconds", [](RankStats::Node& node) -> double& { return node.compute_s; });
  set("mixing_seconds", [](RankStats::Node& node) -> double& { return node.mixing_s; });
  set("exposed_seconds", [](RankStats::Node& node) -> double& { return node.wait_s; });
  set("gradients_bytes", [](RankStats::Node& node) -> double& { return node.bytes[0]; });
  set("gossip_bytes", [](RankStats::Node& node) -> double& { return node.bytes[1]; });
  set("averages_bytes", [](RankStats::Node& node) -> double& { return node.bytes[2]; });
  return rank_stats;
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

std::string RunLog::host_property(std::string_view key) const {
  for (const auto& [name, value] : host) {
    if (name == key) return value;
  }
  return "";
}

std::string RunLog::caveat() const {
  const std::vector<double>& logged_steps = column("step");
  const long last = logged_steps.empty() ? 0 : static_cast<long>(logged_steps.back());
  std::string text;
  if (stop_reason.empty()) {
    text =
        fmt::format("is incomplete at step {} of {}: it is still running or was interrupted.", last, steps);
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

// A non-empty partial file is newer than a complete one.
std::filesystem::path RunLogReader::current_path() const {
  const auto complete = directory_ / "run.jsonl", partial = directory_ / "run.jsonl.partial";
  std::error_code none;
  const bool use_partial =
      std::filesystem::exists(partial) &&
      (std::filesystem::file_size(partial, none) > 0 || !std::filesystem::exists(complete));
  return use_partial ? partial : complete;
}

bool RunLogReader::read_new_records() {
  const auto path = current_path();
  std::string text;
  std::ifstream file(path, std::ios::binary);
  if (!file) fail("no run found in {}: neither run.jsonl nor run.jsonl.partial exists", directory_.string());
  if (!prefix_unchanged(file)) reset();
  const bool ended = path.extension() == ".jsonl" && path_ != path;
  path_ = path;
  file.clear();
  file.seekg(static_cast<std::streamoff>(offset_));
  text.assign(std::istreambuf_iterator<char>(file), {});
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

// Returns whether the bytes read last are unchanged. Another run may have reused the directory, or this run
// may have rolled back to a checkpoint.
bool RunLogReader::prefix_unchanged(std::ifstream& file) const {
  std::string actual(tail_.size(), '\0');
  file.seekg(static_cast<std::streamoff>(offset_ - tail_.size()));
  file.read(actual.data(), static_cast<std::streamsize>(actual.size()));
  return actual == tail_;
}

// Records a membership change. The first few are also listed as warnings.
void parse_membership(RunLog& log, const json& line) {
  constexpr long max_warnings = 20;
  const auto numbers = [&](const char* key) { return line.value(key, std::vector<int>()); };
  MembershipChange change;
  change.step = integer_at(line, "step", 0);
  change.generation = integer_at(line, "generation", 1);
  change.members = numbers("members");
  change.lost = numbers("lost");
  change.joined = numbers("joined");
  change.reason = text_at(line, "reason", max_warning_bytes);
  log.members = std::ssize(change.members);
  log.generation = change.generation;
  if (change.generation <= max_warnings) log.warnings.push_back(describe(change));
}

void RunLogReader::parse_line(std::string_view text) {
  const json line = json::parse(text, nullptr, false);
  if (line.is_object() && !version_checked_) {
    try {
      check_run_format({{"format_version", integer_at(line, "format_version", 1)}}, path_.string());
    } catch (const Error&) {
      reset();  // so that the next call fails too
      throw;
    }
    version_checked_ = true;
  }
  const std::string type = line.is_object() ? text_at(line, "type") : "";
  if (type == "run") {
    parse_header(log_, line);
  } else if (type == "metrics") {
    parse_metrics(log_, line);
  } else if (type == "period") {
    log_.changes.push_back({integer_at(line, "step", 0), integer_at(line, "from", 0),
                            integer_at(line, "to", 0), text_at(line, "reason"), number_at(line, "value")});
  } else if (type == "members") {
    parse_membership(log_, line);
  } else if (type == "warning") {
    log_.warnings.push_back(text_at(line, "text", max_warning_bytes));
  } else if (type == "rank_stats") {
    log_.rank_stats.add(parse_rank_stats(line));
  } else if (type == "summary") {
    log_.stop_reason = text_at(line, "stop_reason");
  } else if (!text.empty()) {
    ++log_.malformed_lines;
  }
}

void sort_by_start(std::vector<const RunLog*>& runs) {
  std::stable_sort(runs.begin(), runs.end(), [](const RunLog* item, const RunLog* other) {
    return item->host_property("time") < other->host_property("time");
  });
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
      fail("no run found in {}; pass a directory written by `tacit run` or `tacit compare`", text);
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
