// Everything that timing and failures have decided in one session of a site. See "Decision logs" in
// docs/reference/file-formats.md.
#pragma once

#include <filesystem>
#include <fstream>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

namespace tacit {

// A session makes the same calls whether it writes its log or replays it. A default-constructed log does
// nothing. Not thread-safe.
class DecisionLog {
 public:
  enum class Mode : unsigned char { off, write, replay };
  struct Entry {
    long waits = 0;  // that the session had completed
    std::string topic;
    std::vector<std::string> words;

    // Throws Error unless that word exists and is a number.
    [[nodiscard]] double number(std::size_t index) const;
  };

  DecisionLog() = default;
  // A log that is written creates its file with the first entry.
  DecisionLog(std::filesystem::path file, Mode mode);

  [[nodiscard]] Mode mode() const { return mode_; }
  [[nodiscard]] const std::filesystem::path& file() const { return file_; }
  // Returns the directory through which the sites of a replay communicate.
  [[nodiscard]] std::filesystem::path exchange_directory() const { return file_.parent_path() / "replay"; }

  // Writes the values, or replaces them with the logged ones.
  void reproduce(std::string_view topic, std::span<double> values);
  // Surround a call that a membership change or a failure may interrupt. In a replay, the first throws what
  // has interrupted that call.
  void begin_wait() const;
  void end_wait() { ++waits_; }

  // Writes an entry, whose words are separated by spaces.
  void write(std::string_view topic, std::string_view words);
  // Returns the next entry of a replay, or nothing if the site was killed before it could write one.
  [[nodiscard]] const std::optional<Entry>& peek() const { return next_; }
  // Moves past the next entry. Throws Error if the session has deviated from the log, or if that has ended.
  Entry take(std::string_view topic);
  void skip();
  // Throws Error of kind `peer_lost`.
  [[noreturn]] void fail_at_end() const;

 private:
  std::filesystem::path file_;
  Mode mode_ = Mode::off;
  std::fstream stream_;
  std::optional<Entry> next_;
  long waits_ = 0;
};

}  // namespace tacit
