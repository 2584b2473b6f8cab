#include "session/run_folder.h"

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
#include "math/crc32c.h"
#include "session/draft.h"
#include "session/host.h"
#include "session/json.h"

namespace tacit {
namespace {

namespace fs = std::filesystem;
using From = std::optional<long>;

Draft begun(const fs::path& file, From from, const Draft::Stays& stays) {
  return from ? Draft(file, stays) : Draft(file);
}

class Jsonl final : public Sink {
 public:
  Jsonl(const fs::path& folder, From from)
      : draft_(begun(folder / "run.jsonl", from, [&](const std::string& text) {
          const auto object = nlohmann::json::parse(text, nullptr, false);
          if (!object.is_object() || object.value("type", "summary") == "summary") return false;
          const long step = object.value("step", 0L);
          if (step <= *from && object["type"] == "sample") told_ = step;
          return step <= *from;
        })) {}

  void start(const RunInfo& info) override {
    if (draft_.begun()) return;
    auto object = json_of(info);
    object["host"] = json_of(this_host());
    write("run", object);
  }
  void sample(const Sample& sample) override {
    if (sample.step > std::exchange(told_, std::max(told_, sample.step))) write("sample", json_of(sample));
  }
  void spent(const Spent& spent) override { write("spent", json_of(spent)); }
  void change(const PeriodChange& change) override { write("period", json_of(change)); }
  void regroup(const MemberChange& change) override { write("members", json_of(change)); }
  void warn(const Warning& warning) override {
    write("warning", {{"step", warning.step}, {"text", warning.text}});
  }
  void finish(const Summary& summary) override {
    write("summary", json_of(summary));
    draft_.keep();
  }

 private:
  void write(const char* type, const nlohmann::ordered_json& object) {
    nlohmann::ordered_json typed = {{"type", type}};
    typed.update(object);
    draft_.write(text_of(typed) + '\n');
  }

  long told_ = -1;  // step of the last sample that stays
  Draft draft_;
};

class Csv final : public Sink {
 public:
  Csv(const fs::path& folder, From from)
      : draft_(begun(folder / "samples.csv", from, [&](const std::string& text) {
          long step = -1;  // the first column; none in the first line
          std::from_chars(text.data(), text.data() + text.size(), step);
          if (step <= *from) told_ = std::max(told_, step);
          return step <= *from;
        })) {}

  void start(const RunInfo& /*info*/) override {
    if (draft_.begun()) return;
    write([](const Field& field) { return std::string(field.name); });
  }
  void sample(const Sample& sample) override {
    if (sample.step > std::exchange(told_, std::max(told_, sample.step)))
      write([&](const Field& field) {
        const double value = field.get(sample);
        return std::isfinite(value) ? fmt::format("{}", value) : "";
      });
  }
  void finish(const Summary& /*summary*/) override { draft_.keep(); }

 private:
  template <class Cell>
  void write(const Cell& cell_of) {
    std::string line;
    for (const Field& field : fields()) line += cell_of(field) + ',';
    line.back() = '\n';
    draft_.write(line);
  }

  long told_ = -1;
  Draft draft_;
};

static_assert(std::endian::native == std::endian::little, "numbers are written as they lie in memory");

template <class Number>
std::string raw(Number value) {
  return {reinterpret_cast<const char*>(&value), sizeof value};
}

// A message of protocol buffers, as much of them as events need: a field is a number and what follows it.
class Fields {
 public:
  Fields& number(int field, std::uint64_t value) {
    key(field, 0);
    varint(value);
    return *this;
  }
  Fields& real(int field, double value) { return fixed(field, 1, raw(value)); }
  Fields& real(int field, float value) { return fixed(field, 5, raw(value)); }
  Fields& text(int field, std::string_view value) {
    key(field, 2);
    varint(value.size());
    bytes_ += value;
    return *this;
  }
  Fields& message(int field, const Fields& value) { return text(field, value.bytes_); }
  [[nodiscard]] const std::string& bytes() const { return bytes_; }

 private:
  void key(int field, unsigned kind) { varint(static_cast<std::uint64_t>(field) << 3 | kind); }
  void varint(std::uint64_t value) {
    for (; value >= 128; value >>= 7) bytes_ += static_cast<char>((value & 127) | 128);
    bytes_ += static_cast<char>(value);
  }
  Fields& fixed(int field, unsigned kind, const std::string& value) {
    key(field, kind);
    bytes_ += value;
    return *this;
  }

  std::string bytes_;
};

// Of event.proto and summary.proto.
namespace event {
constexpr int time = 1, step = 2, version = 3, summary = 5, session = 7;
constexpr int value = 1, tag = 1, simple = 2, tensor = 8, metadata = 9;
}  // namespace event

double now_s() {
  return std::chrono::duration<double>(std::chrono::system_clock::now().time_since_epoch()).count();
}

Fields event_at(long step) {
  return Fields().real(event::time, now_s()).number(event::step, static_cast<std::uint64_t>(step));
}

// A string under its tag, which the text page shows.
Fields text_value(std::string_view tag, std::string_view text) {
  constexpr std::uint64_t string_type = 7;
  const Fields shape = Fields().message(2, Fields().number(1, 1));
  const Fields tensor = Fields().number(1, string_type).message(2, shape).text(8, text);
  const Fields metadata = Fields().message(1, Fields().text(1, "text"));
  return Fields().text(event::tag, tag).message(event::metadata, metadata).message(event::tensor, tensor);
}

std::string masked_crc(std::string_view text) {
  return raw(std::rotr(crc32c(std::as_bytes(std::span(text))), 15) + 0xa282ead8U);
}

class TensorBoard final : public Sink {
 public:
  // What earlier runs have left there goes, unless this one goes on with it: TensorBoard then forgets what
  // lies behind that step.
  TensorBoard(fs::path folder, From from) : folder_(std::move(folder)), from_(from) {}

  void start(const RunInfo& info) override {
    if (!from_) remove_earlier();
    file_.emplace(folder_ / fmt::format("events.out.tfevents.{:.0f}.{}.{}", now_s(), host_name(), getpid()),
                  Draft::Care::followed);
    write(event_at(0).text(event::version, "brain.Event:2"));
    if (from_) return write(event_at(*from_ + 1).message(event::session, Fields().number(1, 1)));
    // Four blanks in front make it stand as it is in a page that reads Markdown.
    std::string text = "    " + print(info.recipe);
    for (std::size_t at = text.find('\n'); at != std::string::npos; at = text.find('\n', at + 1))
      text.insert(at + 1, "    ");
    write(event_at(0).message(event::summary, Fields().message(event::value, text_value("recipe", text))));
  }

  void sample(const Sample& sample) override {
    if (from_ && sample.step <= *from_) return;
    Fields summary;
    for (const Field& field : fields()) {
      const double value = field.get(sample);
      if (field.name == "step" || !std::isfinite(value)) continue;
      summary.message(event::value,
                      Fields().text(event::tag, field.name).real(event::simple, static_cast<float>(value)));
    }
    write(event_at(sample.step).message(event::summary, summary));
  }

 private:
  void remove_earlier() const {
    std::error_code ignored;
    for (const auto& entry : fs::directory_iterator(folder_, ignored)) {
      if (entry.path().filename().string().starts_with("events.out.tfevents.")) fs::remove(entry, ignored);
    }
  }

  // A record: its length, what guards that, itself, and what guards it.
  void write(const Fields& record) {
    const std::string length = raw(static_cast<std::uint64_t>(record.bytes().size()));
    file_->write(length + masked_crc(length) + record.bytes() + masked_crc(record.bytes()));
  }

  fs::path folder_;
  From from_;
  std::optional<Draft> file_;
};

}  // namespace

std::optional<long> told_before(const fs::path& folder, fs::file_time_type began) {
  std::error_code ignored;
  std::filesystem::create_directories(folder, ignored);
  std::ifstream file(folder / "run.jsonl.partial");
  if (!file && fs::last_write_time(folder / "run.jsonl", ignored) > began) file.open(folder / "run.jsonl");
  std::optional<long> last;
  for (std::string line; std::getline(file, line);) {
    const auto object = nlohmann::json::parse(line, nullptr, false);
    if (object.is_object() && object.contains("step"))
      last = std::max(last.value_or(0), object.value("step", 0L));
  }
  return last;
}

RunFolder::RunFolder(const fs::path& folder, std::optional<long> from) {
  files_.push_back(std::make_unique<Jsonl>(folder, from));
  files_.push_back(std::make_unique<Csv>(folder, from));
  files_.push_back(std::make_unique<TensorBoard>(folder, from));
}

}  // namespace tacit
