#include "files/run_directory.h"

#include <fmt/format.h>
#include <unistd.h>

#include <algorithm>
#include <bit>
#include <charconv>
#include <chrono>
#include <cmath>
#include <fstream>
#include <nlohmann/json.hpp>
#include <utility>

#include "base/system.h"
#include "files/host.h"
#include "files/json.h"
#include "kernels/crc32c.h"

namespace tacit {
namespace {

namespace fs = std::filesystem;

// Throws RuntimeError if the log that a resumed run would append to is in another format version.
void check_existing_log(const fs::path& directory) {
  fs::path path = directory / "run.jsonl.partial";
  if (!fs::exists(path)) path = directory / "run.jsonl";
  std::ifstream file(path);
  std::string line;
  std::getline(file, line);
  const auto first_record = nlohmann::ordered_json::parse(line, nullptr, false);
  if (first_record.is_object()) check_run_format(first_record, path.string());
}

// Runs all writes, even if some fail, and then throws the first WriteError.
void write_all(std::initializer_list<std::function<void()>> writes) {
  std::optional<WriteError> failure;
  for (const auto& write : writes) {
    try {
      write();
    } catch (const WriteError& error) {
      if (!failure) failure = error;
    }
  }
  if (failure) throw WriteError(*failure);
}

std::string csv_row(const std::function<std::string(const MetricField&)>& cell_of) {
  std::string line;
  for (const MetricField& field : metric_fields()) line += cell_of(field) + ',';
  line.back() = '\n';
  return line;
}

// A minimal protocol buffers encoder. A message is the concatenation of its fields.
namespace proto {

std::string varint(std::uint64_t value) {
  std::string bytes;
  for (; value >= 128; value >>= 7) bytes += static_cast<char>((value & 127) | 128);
  return bytes + static_cast<char>(value);
}

std::string integer(unsigned field, std::uint64_t value) {
  return varint(field << 3) + varint(value);
}

template <class Real>
std::string real(unsigned field, Real value) {
  return varint(field << 3 | (sizeof value == 8 ? 1 : 5)) + raw_bytes(value);
}

// Encodes a string or a nested message.
std::string bytes(unsigned field, std::string_view value) {
  return varint(field << 3 | 2) + varint(value.size()) + std::string(value);
}

}  // namespace proto

// Field numbers from TensorBoard's event.proto and summary.proto.
namespace event {
constexpr unsigned time = 1, step = 2, version = 3, summary = 5, session = 7;
constexpr unsigned value = 1, tag = 1, simple = 2, tensor = 8, metadata = 9;
}  // namespace event

double now_s() {
  return std::chrono::duration<double>(std::chrono::system_clock::now().time_since_epoch()).count();
}

// Returns an event as a TFRecord: length, CRC of the length, data, CRC of the data.
std::string event_record(long step, const std::string& content) {
  const auto with_masked_crc = [](const std::string& bytes) {
    return bytes + raw_bytes(std::rotr(crc32c(std::as_bytes(std::span(bytes))), 15) + 0xa282ead8U);
  };
  const std::string data = proto::real(event::time, now_s()) +
                           proto::integer(event::step, static_cast<std::uint64_t>(step)) + content;
  return with_masked_crc(raw_bytes<std::uint64_t>(data.size())) + with_masked_crc(data);
}

// Returns a summary for TensorBoard's text dashboard.
std::string text_summary(std::string_view tag, std::string_view text) {
  constexpr std::uint64_t string_type = 7;
  const std::string shape = proto::bytes(2, proto::integer(1, 1));
  const std::string tensor = proto::integer(1, string_type) + proto::bytes(2, shape) + proto::bytes(8, text);
  const std::string metadata = proto::bytes(1, proto::bytes(1, "text"));
  return proto::bytes(event::value, proto::bytes(event::tag, tag) + proto::bytes(event::metadata, metadata) +
                                        proto::bytes(event::tensor, tensor));
}

std::string metrics_summary(const LogRecord& record) {
  std::string summary;
  for (const MetricField& field : metric_fields()) {
    const double value = field.get(record);
    if (field.name == "step" || !std::isfinite(value)) continue;
    summary += proto::bytes(event::value, proto::bytes(event::tag, field.name) +
                                              proto::real(event::simple, static_cast<float>(value)));
  }
  return summary;
}

}  // namespace

std::optional<long> last_logged_step(const fs::path& directory, fs::file_time_type start_time) {
  std::error_code ignored;
  std::filesystem::create_directories(directory, ignored);
  std::ifstream file(directory / "run.jsonl.partial");
  if (!file && fs::last_write_time(directory / "run.jsonl", ignored) > start_time)
    file.open(directory / "run.jsonl");
  std::optional<long> last;
  for (std::string line; std::getline(file, line);) {
    const auto object = nlohmann::json::parse(line, nullptr, false);
    if (object.is_object() && object.contains("step"))
      last = std::max(last.value_or(0), object.value("step", 0L));
  }
  return last;
}

RunDirectory::RunDirectory(const fs::path& directory, std::optional<long> resume_step)
    : directory_(directory), resume_step_(resume_step) {
  if (!resume_step) {
    jsonl_.emplace(directory / "run.jsonl");
    csv_.emplace(directory / "metrics.csv");
    return;
  }
  check_existing_log(directory);
  jsonl_.emplace(directory / "run.jsonl", [&](const std::string& line) {
    const auto object = nlohmann::json::parse(line, nullptr, false);
    if (!object.is_object() || object.value("type", "summary") == "summary") return false;
    const long step = object.value("step", 0L);
    if (step <= *resume_step && object["type"] == "metrics") last_jsonl_step_ = step;
    return step <= *resume_step;
  });
  csv_.emplace(directory / "metrics.csv", [&](const std::string& line) {
    long step = -1;  // first column; stays -1 for the header
    std::from_chars(line.data(), line.data() + line.size(), step);
    if (step <= *resume_step) last_csv_step_ = std::max(last_csv_step_, step);
    return step <= *resume_step;
  });
}

void RunDirectory::on_start(const RunInfo& info) {
  const auto to_jsonl = [&] {
    if (jsonl_->resumed()) return;
    nlohmann::ordered_json fields = {{"format_version", run_format_version}};
    fields.update(to_json_value(info));
    fields["host"] = query_host_info();
    write_json("run", fields);
  };
  const auto to_csv = [&] {
    if (!csv_->resumed())
      csv_->write(csv_row([](const MetricField& field) { return std::string(field.name); }));
  };
  write_all({to_jsonl, to_csv, [&] { open_event_file(info.recipe); }});
}

void RunDirectory::on_metrics(const LogRecord& record) {
  const auto is_new = [&](long& last_step) {
    return record.step > std::exchange(last_step, std::max(last_step, record.step));
  };
  const auto cell = [&](const MetricField& field) {
    const double value = field.get(record);
    return std::isfinite(value) ? fmt::format("{}", value) : "";
  };
  const auto to_jsonl = [&] {
    if (is_new(last_jsonl_step_)) write_json("metrics", to_json_value(record));
  };
  const auto to_csv = [&] {
    if (is_new(last_csv_step_)) csv_->write(csv_row(cell));
  };
  const auto to_events = [&] {
    if (resume_step_ && record.step <= *resume_step_) return;
    events_->write(event_record(record.step, proto::bytes(event::summary, metrics_summary(record))));
  };
  write_all({to_jsonl, to_csv, to_events});
}

void RunDirectory::on_rank_stats(const RankStats& stats) {
  write_json("rank_stats", to_json_value(stats));
}

void RunDirectory::on_period_change(const PeriodChange& change) {
  write_json("period", to_json_value(change));
}

void RunDirectory::on_membership_change(const MembershipChange& change) {
  write_json("members", to_json_value(change));
}

void RunDirectory::on_warning(const Warning& warning) {
  write_json("warning", {{"step", warning.step}, {"text", warning.text}});
}

void RunDirectory::on_finish(const Summary& summary) {
  const auto finish_jsonl = [&] {
    write_json("summary", to_json_value(summary));
    jsonl_->commit();
  };
  write_all({finish_jsonl, [&] { csv_->commit(); }});
}

void RunDirectory::write_json(const char* type, const nlohmann::ordered_json& fields) {
  nlohmann::ordered_json object = {{"type", type}};
  object.update(fields);
  jsonl_->write(dump_json(object) + '\n');
}

// Deletes the event files of earlier runs, but not those of other programs, unless resuming. When resuming, a
// session start event makes TensorBoard discard the data after `resume_step_`.
void RunDirectory::open_event_file(const Recipe& recipe) {
  constexpr std::string_view name_prefix = "events.out.tfevents.";
  constexpr std::string_view name_suffix = ".tacit";
  std::error_code ignored;
  for (const auto& entry : fs::directory_iterator(directory_, ignored)) {
    const std::string name = entry.path().filename();
    if (!resume_step_ && name.starts_with(name_prefix) && name.ends_with(name_suffix))
      fs::remove(entry, ignored);
  }
  events_.emplace(
      directory_ / fmt::format("{}{:.0f}.{}.{}{}", name_prefix, now_s(), host_name(), getpid(), name_suffix),
      AtomicFile::Mode::in_place);
  events_->write(event_record(0, proto::bytes(event::version, "brain.Event:2")));
  if (resume_step_)
    return events_->write(
        event_record(*resume_step_ + 1, proto::bytes(event::session, proto::integer(1, 1))));
  // Indent by four spaces, so that Markdown renders the text as a code block.
  std::string text = "    " + print(recipe);
  for (std::size_t at = text.find('\n'); at != std::string::npos; at = text.find('\n', at + 1))
    text.insert(at + 1, "    ");
  events_->write(event_record(0, proto::bytes(event::summary, text_summary("recipe", text))));
}

}  // namespace tacit
