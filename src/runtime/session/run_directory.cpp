#include "session/run_directory.h"

#include <fmt/format.h>
#include <unistd.h>

#include <algorithm>
#include <bit>
#include <charconv>
#include <chrono>
#include <cmath>
#include <cstring>
#include <fstream>
#include <nlohmann/json.hpp>

#include "base/system.h"
#include "kernels/crc32c.h"
#include "session/atomic_file.h"
#include "session/host.h"
#include "session/json.h"

namespace tacit {
namespace {

namespace fs = std::filesystem;
using ResumeStep = std::optional<long>;

AtomicFile open_log(const fs::path& file, ResumeStep resume_step, const AtomicFile::LineFilter& keep_line) {
  return resume_step ? AtomicFile(file, keep_line) : AtomicFile(file);
}

// Throws Error if the log that a resumed run would append to is in another format version.
void check_existing_log(const fs::path& directory) {
  fs::path path = directory / "run.jsonl.partial";
  if (!fs::exists(path)) path = directory / "run.jsonl";
  std::ifstream file(path);
  std::string line;
  std::getline(file, line);
  const auto first_record = nlohmann::ordered_json::parse(line, nullptr, false);
  if (first_record.is_object()) check_run_format(first_record, path.string());
}

class JsonlSink final : public Sink {
 public:
  JsonlSink(const fs::path& directory, ResumeStep resume_step)
      : file_(open_log(directory / "run.jsonl", resume_step, [&](const std::string& text) {
          const auto object = nlohmann::json::parse(text, nullptr, false);
          if (!object.is_object() || object.value("type", "summary") == "summary") return false;
          const long step = object.value("step", 0L);
          if (step <= *resume_step && object["type"] == "metrics") last_step_ = step;
          return step <= *resume_step;
        })) {}

  void on_start(const RunInfo& info) override {
    if (file_.resumed()) return;
    nlohmann::ordered_json object = {{"format_version", run_format_version}};
    object.update(to_json_value(info));
    object["host"] = to_json_value(query_host_info());
    write("run", object);
  }
  void on_metrics(const LogRecord& record) override {
    if (record.step > std::exchange(last_step_, std::max(last_step_, record.step)))
      write("metrics", to_json_value(record));
  }
  void on_rank_stats(const RankStats& stats) override { write("rank_stats", to_json_value(stats)); }
  void on_period_change(const PeriodChange& change) override { write("period", to_json_value(change)); }
  void on_membership_change(const MembershipChange& change) override {
    write("members", to_json_value(change));
  }
  void on_warning(const Warning& warning) override {
    write("warning", {{"step", warning.step}, {"text", warning.text}});
  }
  void on_finish(const Summary& summary) override {
    write("summary", to_json_value(summary));
    file_.commit();
  }

 private:
  void write(const char* type, const nlohmann::ordered_json& object) {
    nlohmann::ordered_json typed = {{"type", type}};
    typed.update(object);
    file_.write(dump_json(typed) + '\n');
  }

  long last_step_ = -1;  // step of the last metrics record in the file
  AtomicFile file_;
};

class CsvSink final : public Sink {
 public:
  CsvSink(const fs::path& directory, ResumeStep resume_step)
      : file_(open_log(directory / "metrics.csv", resume_step, [&](const std::string& text) {
          long step = -1;  // first column; stays -1 for the header
          std::from_chars(text.data(), text.data() + text.size(), step);
          if (step <= *resume_step) last_step_ = std::max(last_step_, step);
          return step <= *resume_step;
        })) {}

  void on_start(const RunInfo& /*info*/) override {
    if (file_.resumed()) return;
    write([](const MetricField& field) { return std::string(field.name); });
  }
  void on_metrics(const LogRecord& record) override {
    if (record.step > std::exchange(last_step_, std::max(last_step_, record.step)))
      write([&](const MetricField& field) {
        const double value = field.get(record);
        return std::isfinite(value) ? fmt::format("{}", value) : "";
      });
  }
  void on_finish(const Summary& /*summary*/) override { file_.commit(); }

 private:
  template <class Cell>
  void write(const Cell& cell_of) {
    std::string line;
    for (const MetricField& field : metric_fields()) line += cell_of(field) + ',';
    line.back() = '\n';
    file_.write(line);
  }

  long last_step_ = -1;
  AtomicFile file_;
};

static_assert(std::endian::native == std::endian::little, "the file format requires a little-endian host");

template <class Number>
std::string raw_bytes(Number value) {
  return {reinterpret_cast<const char*>(&value), sizeof value};
}

// A minimal protocol buffers encoder, sufficient for TensorBoardSink events.
class ProtoMessage {
 public:
  ProtoMessage& number(int field, std::uint64_t value) {
    key(field, 0);
    varint(value);
    return *this;
  }
  ProtoMessage& real(int field, double value) { return fixed(field, 1, raw_bytes(value)); }
  ProtoMessage& real(int field, float value) { return fixed(field, 5, raw_bytes(value)); }
  ProtoMessage& text(int field, std::string_view value) {
    key(field, 2);
    varint(value.size());
    bytes_ += value;
    return *this;
  }
  ProtoMessage& message(int field, const ProtoMessage& value) { return text(field, value.bytes_); }
  [[nodiscard]] const std::string& bytes() const { return bytes_; }

 private:
  void key(int field, unsigned kind) { varint(static_cast<std::uint64_t>(field) << 3 | kind); }
  void varint(std::uint64_t value) {
    for (; value >= 128; value >>= 7) bytes_ += static_cast<char>((value & 127) | 128);
    bytes_ += static_cast<char>(value);
  }
  ProtoMessage& fixed(int field, unsigned kind, const std::string& value) {
    key(field, kind);
    bytes_ += value;
    return *this;
  }

  std::string bytes_;
};

// Field numbers from event.proto and summary.proto.
namespace event {
constexpr int time = 1, step = 2, version = 3, summary = 5, session = 7;
constexpr int value = 1, tag = 1, simple = 2, tensor = 8, metadata = 9;
}  // namespace event

double now_s() {
  return std::chrono::duration<double>(std::chrono::system_clock::now().time_since_epoch()).count();
}

ProtoMessage event_at(long step) {
  return ProtoMessage().real(event::time, now_s()).number(event::step, static_cast<std::uint64_t>(step));
}

// Returns a summary value for TensorBoardSink's text dashboard.
ProtoMessage text_value(std::string_view tag, std::string_view text) {
  constexpr std::uint64_t string_type = 7;
  const ProtoMessage shape = ProtoMessage().message(2, ProtoMessage().number(1, 1));
  const ProtoMessage tensor = ProtoMessage().number(1, string_type).message(2, shape).text(8, text);
  const ProtoMessage metadata = ProtoMessage().message(1, ProtoMessage().text(1, "text"));
  return ProtoMessage()
      .text(event::tag, tag)
      .message(event::metadata, metadata)
      .message(event::tensor, tensor);
}

std::string masked_crc(std::string_view text) {
  return raw_bytes(std::rotr(crc32c(std::as_bytes(std::span(text))), 15) + 0xa282ead8U);
}

class TensorBoardSink final : public Sink {
 public:
  // Deletes the event files of earlier runs unless resuming. When resuming, a session start event makes
  // TensorBoardSink discard the data after `resume_step`.
  TensorBoardSink(fs::path directory, ResumeStep resume_step)
      : directory_(std::move(directory)), resume_step_(resume_step) {}

  void on_start(const RunInfo& info) override {
    if (!resume_step_) remove_old_event_files();
    file_.emplace(
        directory_ / fmt::format("events.out.tfevents.{:.0f}.{}.{}", now_s(), host_name(), getpid()),
        AtomicFile::Mode::in_place);
    write(event_at(0).text(event::version, "brain.Event:2"));
    if (resume_step_)
      return write(event_at(*resume_step_ + 1).message(event::session, ProtoMessage().number(1, 1)));
    // Indent by four spaces, so that Markdown renders the text as a code block.
    std::string text = "    " + print(info.recipe);
    for (std::size_t at = text.find('\n'); at != std::string::npos; at = text.find('\n', at + 1))
      text.insert(at + 1, "    ");
    write(event_at(0).message(event::summary,
                              ProtoMessage().message(event::value, text_value("recipe", text))));
  }

  void on_metrics(const LogRecord& record) override {
    if (resume_step_ && record.step <= *resume_step_) return;
    ProtoMessage summary;
    for (const MetricField& field : metric_fields()) {
      const double value = field.get(record);
      if (field.name == "step" || !std::isfinite(value)) continue;
      summary.message(
          event::value,
          ProtoMessage().text(event::tag, field.name).real(event::simple, static_cast<float>(value)));
    }
    write(event_at(record.step).message(event::summary, summary));
  }

 private:
  void remove_old_event_files() const {
    std::error_code ignored;
    for (const auto& entry : fs::directory_iterator(directory_, ignored)) {
      if (entry.path().filename().string().starts_with("events.out.tfevents.")) fs::remove(entry, ignored);
    }
  }

  // Writes a TFRecord: length, CRC of the length, data, CRC of the data.
  void write(const ProtoMessage& record) {
    const std::string length = raw_bytes(static_cast<std::uint64_t>(record.bytes().size()));
    file_->write(length + masked_crc(length) + record.bytes() + masked_crc(record.bytes()));
  }

  fs::path directory_;
  ResumeStep resume_step_;
  std::optional<AtomicFile> file_;
};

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

RunDirectory::RunDirectory(const fs::path& directory, std::optional<long> resume_step) {
  if (resume_step) check_existing_log(directory);
  files_.push_back(std::make_unique<JsonlSink>(directory, resume_step));
  files_.push_back(std::make_unique<CsvSink>(directory, resume_step));
  files_.push_back(std::make_unique<TensorBoardSink>(directory, resume_step));
}

}  // namespace tacit
