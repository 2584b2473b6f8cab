#include "report/record.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <fstream>
#include <nlohmann/json.hpp>

#include "base/error.h"
#include "session/json.h"
#include "session/measurement.h"
#include "session/sample.h"

namespace tacit {
namespace {

using nlohmann::json;

constexpr std::size_t longest_tail = 256;  // bytes compared to detect a rewritten file
constexpr std::size_t longest_text = 200;  // longer names and settings are truncated
constexpr std::size_t longest_warning = 1000;

// The file is untrusted, so a value of the wrong type is treated as missing.
std::string string_value(const json& value, std::size_t longest = longest_text) {
  if (!value.is_string()) return "";
  const auto& text = value.get_ref<const std::string&>();
  if (text.size() <= longest) return text;
  std::size_t end = longest;
  // keep UTF-8 sequences whole
  while (end > 0 && (static_cast<unsigned char>(text[end]) & 0xC0U) == 0x80U) --end;
  return text.substr(0, end) + "...";
}

std::string text_at(const json& object, const char* key, std::size_t longest = longest_text) {
  const auto found = object.find(key);
  return found == object.end() ? "" : string_value(*found, longest);
}

double number_at(const json& object, std::string_view key) {
  const auto found = object.find(std::string(key));
  return found != object.end() && found->is_number() ? found->get<double>() : unknown;
}

long whole_at(const json& object, const char* key, long otherwise) {
  const double value = number_at(object, key);
  return std::abs(value) < 1e18 ? static_cast<long>(value) : otherwise;
}

std::vector<double> numbers_at(const json& object, const char* key) {
  std::vector<double> all;
  const auto found = object.find(key);
  if (found == object.end() || !found->is_array()) return all;
  for (const json& one : *found) all.push_back(one.is_number() ? one.get<double>() : 0);
  return all;
}

void take_info(Record& record, const json& line) {
  constexpr std::size_t longest_recipe = 20000;
  record.method = text_at(line, "method");
  record.task = text_at(line, "task");
  record.world = text_at(line, "backend");
  record.recipe = text_at(line, "recipe_toml", longest_recipe);
  record.nodes = whole_at(line, "nodes", 1);
  record.steps = whole_at(line, "steps", 0);
  record.seed = whole_at(line, "seed", 0);
  record.parameters = number_at(line, "parameters");
  record.modelled_time = line.value("simulated_time", json(false)) == json(true);
  record.has_perplexity = line.value("has_perplexity", json(false)) == json(true);
  if (const auto recipe = line.find("recipe"); recipe != line.end() && recipe->is_object())
    record.topology = text_at(*recipe, "topology");
  if (const auto warnings = line.find("warnings"); warnings != line.end() && warnings->is_array()) {
    for (const json& one : *warnings) record.warnings.push_back(string_value(one, longest_warning));
  }
  const auto host = line.find("host");
  if (host == line.end() || !host->is_object()) return;
  for (const auto& [key, value] : host->items()) {
    record.host.emplace_back(key, value.is_string() ? string_value(value, 2000) : value.dump());
  }
}

void take_sample(Record& record, const json& line) {
  for (std::size_t k = 0; k < fields().size(); ++k) {
    record.columns[k].push_back(number_at(line, fields()[k].name));
  }
}

Spent spent_of(const json& line) {
  Spent spent;
  spent.step = whole_at(line, "step", 0);
  const std::vector<double> steps = numbers_at(line, "steps");
  std::copy_n(steps.begin(), std::min(steps.size(), spent.steps.size()), spent.steps.begin());
  const double seconds = number_at(line, "steps_seconds");
  spent.steps_s = std::isnan(seconds) ? 0 : seconds;
  const auto set = [&](const char* key, const auto& place) {
    const std::vector<double> numbers = numbers_at(line, key);
    spent.nodes.resize(
        std::min<std::size_t>(Ledger::most_listed, std::max(spent.nodes.size(), numbers.size())));
    for (std::size_t k = 0; k < std::min(numbers.size(), spent.nodes.size()); ++k) {
      place(spent.nodes[k]) = numbers[k];
    }
  };
  set("compute_seconds", [](Spent::Node& node) -> double& { return node.computed_s; });
  set("mixing_seconds", [](Spent::Node& node) -> double& { return node.mixed_s; });
  set("exposed_seconds", [](Spent::Node& node) -> double& { return node.waited_s; });
  set("gradients_bytes", [](Spent::Node& node) -> double& { return node.bytes[0]; });
  set("gossip_bytes", [](Spent::Node& node) -> double& { return node.bytes[1]; });
  set("averages_bytes", [](Spent::Node& node) -> double& { return node.bytes[2]; });
  return spent;
}

}  // namespace

const std::vector<double>& Record::column(std::string_view name) const {
  static const std::vector<double> none;
  for (std::size_t k = 0; k < columns.size(); ++k) {
    if (fields()[k].name != name) continue;
    const auto& all = columns[k];
    return std::any_of(all.begin(), all.end(), [](double one) { return std::isfinite(one); }) ? all : none;
  }
  return none;
}

double Record::last(std::string_view name) const {
  const std::vector<double>& all = column(name);
  return all.empty() ? unknown : all.back();
}

std::string Record::about(std::string_view key) const {
  for (const auto& [name, value] : host) {
    if (name == key) return value;
  }
  return "";
}

std::string Record::caveat() const {
  const std::vector<double>& taken = column("step");
  const long last = taken.empty() ? 0 : static_cast<long>(taken.back());
  std::string text;
  if (ending.empty()) {
    text = fmt::format("is incomplete at step {} of {}: it is still running or was interrupted.",
                       last, steps);
  } else if (ending != "finished" && ending != "target_reached") {
    text = fmt::format("{} at step {} of {}.", ending == "out_of_data" ? "ran out of data" : "was stopped", last,
                       steps);
  }
  if (unreadable > 0) {
    text += fmt::format("{}{} malformed line{} in its log {} skipped.", text.empty() ? "" : " ",
                        unreadable, unreadable == 1 ? "" : "s", unreadable == 1 ? "was" : "were");
  }
  return text;
}

RunFile::RunFile(std::filesystem::path folder) : folder_(std::move(folder)) {
  begin_anew();
}

void RunFile::begin_anew() {
  read_ = 0;
  rest_.clear();
  tail_.clear();
  version_checked_ = false;
  record_ = {};
  record_.folder = folder_;
  record_.columns.resize(fields().size());
}

// A non-empty partial file is newer than a complete one.
std::filesystem::path RunFile::newest() const {
  const auto whole = folder_ / "run.jsonl", partial = folder_ / "run.jsonl.partial";
  std::error_code none;
  const bool begun = std::filesystem::exists(partial) &&
                     (std::filesystem::file_size(partial, none) > 0 || !std::filesystem::exists(whole));
  return begun ? partial : whole;
}

bool RunFile::read_on() {
  const auto path = newest();
  std::string text;
  std::ifstream file(path, std::ios::binary);
  if (!file) fail("no run found in {}: neither run.jsonl nor run.jsonl.partial exists", folder_.string());
  if (!goes_on(file)) begin_anew();
  const bool ended = path.extension() == ".jsonl" && path_ != path;
  path_ = path;
  file.clear();
  file.seekg(static_cast<std::streamoff>(read_));
  text.assign(std::istreambuf_iterator<char>(file), {});
  if (text.empty()) return ended;
  read_ += text.size();
  rest_ += text;
  tail_.append(text, text.size() > longest_tail ? text.size() - longest_tail : 0);
  if (tail_.size() > longest_tail) tail_.erase(0, tail_.size() - longest_tail);
  std::size_t from = 0;
  for (std::size_t end; (end = rest_.find('\n', from)) != std::string::npos; from = end + 1) {
    take_line(std::string_view(rest_).substr(from, end - from));
  }
  rest_.erase(0, from);
  if (path.extension() == ".jsonl" && !rest_.empty()) ++record_.unreadable;  // truncated last line
  return true;
}

// Returns whether the bytes read last are unchanged. Another run may have reused the directory, or this run
// may have rolled back to a checkpoint.
bool RunFile::goes_on(std::ifstream& file) const {
  std::string there(tail_.size(), '\0');
  file.seekg(static_cast<std::streamoff>(read_ - tail_.size()));
  file.read(there.data(), static_cast<std::streamsize>(there.size()));
  return there == tail_;
}

// Records a membership change. The first few are also listed as warnings.
void take_members(Record& record, const json& line) {
  constexpr long most = 20;
  const auto numbers = [&](const char* key) { return line.value(key, std::vector<int>()); };
  MemberChange change;
  change.step = whole_at(line, "step", 0);
  change.generation = whole_at(line, "generation", 1);
  change.members = numbers("members");
  change.lost = numbers("lost");
  change.joined = numbers("joined");
  change.why = text_at(line, "reason", longest_warning);
  record.members = std::ssize(change.members);
  record.generation = change.generation;
  if (change.generation <= most) record.warnings.push_back(describe(change));
}

void RunFile::take_line(std::string_view text) {
  const json line = json::parse(text, nullptr, false);
  if (line.is_object() && !version_checked_) {
    try {
      check_run_format({{"format_version", whole_at(line, "format_version", 1)}}, path_.string());
    } catch (const Error&) {
      begin_anew();  // so that the next call fails too
      throw;
    }
    version_checked_ = true;
  }
  const std::string type = line.is_object() ? text_at(line, "type") : "";
  if (type == "run") {
    take_info(record_, line);
  } else if (type == "metrics") {
    take_sample(record_, line);
  } else if (type == "period") {
    record_.changes.push_back({whole_at(line, "step", 0), whole_at(line, "from", 0), whole_at(line, "to", 0),
                               text_at(line, "reason"), number_at(line, "value")});
  } else if (type == "members") {
    take_members(record_, line);
  } else if (type == "warning") {
    record_.warnings.push_back(text_at(line, "text", longest_warning));
  } else if (type == "rank_stats") {
    record_.spent.add(spent_of(line));
  } else if (type == "summary") {
    record_.ending = text_at(line, "stop_reason");
  } else if (!text.empty()) {
    ++record_.unreadable;
  }
}

void sort_by_start(std::vector<const Record*>& runs) {
  std::stable_sort(runs.begin(), runs.end(), [](const Record* one, const Record* other) {
    return one->about("time") < other->about("time");
  });
}

std::vector<std::filesystem::path> run_folders(const std::vector<std::string>& paths) {
  const auto has_run = [](const std::filesystem::path& folder) {
    return std::filesystem::exists(folder / "run.jsonl") ||
           std::filesystem::exists(folder / "run.jsonl.partial");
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
    for (const auto& folder : found) {
      const auto same = [&](const std::filesystem::path& one) {
        return std::filesystem::equivalent(one, folder);
      };
      if (std::none_of(all.begin(), all.end(), same)) all.push_back(folder);
    }
  }
  return all;
}

}  // namespace tacit
