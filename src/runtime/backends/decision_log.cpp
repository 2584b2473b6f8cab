#include "backends/decision_log.h"

#include <fmt/ranges.h>

#include <sstream>

#include "backends/backend.h"
#include "base/error.h"
#include "base/text.h"

namespace tacit {

double DecisionLog::Entry::number(std::size_t index) const {
  const std::string_view word = index < words.size() ? std::string_view(words[index]) : "";
  const std::optional<double> value = parse_number<double>(word);
  if (!value) fail<ErrorKind::io>("a decision log has an invalid entry: {} {}", topic, fmt::join(words, " "));
  return *value;
}

DecisionLog::DecisionLog(std::filesystem::path file, Mode mode) : file_(std::move(file)), mode_(mode) {
  if (mode != Mode::replay) return;
  stream_.open(file_, std::ios::in);
  if (!stream_) fail<ErrorKind::io>("cannot read {}", file_.string());
  skip();
}

void DecisionLog::reproduce(std::string_view topic, std::span<double> values) {
  if (mode_ == Mode::write) write(topic, fmt::to_string(fmt::join(values, " ")));
  if (mode_ != Mode::replay) return;
  const Entry entry = take(topic);
  for (std::size_t k = 0; k < values.size(); ++k) values[k] = entry.number(k);
}

void DecisionLog::begin_wait() const {
  if (!next_ || next_->waits != waits_) return;
  if (next_->topic == "members") throw MembershipChanged();
  if (next_->topic == "failure") fail<ErrorKind::peer_lost>("its session has ended here in the logged run");
}

// Each entry is flushed before it has any effect, so the log of a killed site covers all that it has sent.
void DecisionLog::write(std::string_view topic, std::string_view words) {
  if (mode_ != Mode::write) return;
  if (!stream_.is_open()) stream_.open(file_, std::ios::out);
  stream_ << fmt::format("{} {} {}\n", waits_, topic, words) << std::flush;
  if (stream_) return;
  mode_ = Mode::off;
  fail<ErrorKind::io>("cannot write {}", file_.string());
}

DecisionLog::Entry DecisionLog::take(std::string_view topic) {
  if (!next_) fail_at_end();
  if (next_->topic != topic || next_->waits != waits_) {
    fail<ErrorKind::other>(
        "the replay needs the entry \"{} {}\", but {} continues with \"{} {}\"; use the same script, "
        "settings "
        "and checkpoints as the logged run",
        waits_, topic, file_.string(), next_->waits, next_->topic);
  }
  Entry entry = *std::move(next_);
  skip();
  return entry;
}

void DecisionLog::skip() {
  next_.reset();
  std::string line;
  if (!std::getline(stream_, line) || stream_.eof()) return;  // the last line may be incomplete
  std::istringstream words(line);
  Entry entry;
  if (!(words >> entry.waits >> entry.topic)) fail<ErrorKind::io>("{} is not a decision log", file_.string());
  for (std::string word; words >> word;) entry.words.push_back(word);
  next_ = std::move(entry);
}

void DecisionLog::fail_at_end() const {
  fail<ErrorKind::peer_lost>("{} ends here", file_.string());
}

}  // namespace tacit
