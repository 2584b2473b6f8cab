// Forwards the ranks' output to the launcher's standard streams and to files.
#pragma once

#include <fcntl.h>
#include <unistd.h>

#include <cerrno>
#include <cstring>
#include <filesystem>
#include <map>
#include <string>
#include <string_view>
#include <utility>

#include "base/error.h"
#include "launch/agent.h"
#include "launch/launch.h"
#include "launch/process.h"

namespace tacit::launch {

// Splits a byte stream into prefixed lines. A carriage return also ends a line, because the progress bars of
// several processes cannot share one.
class Lines {
 public:
  static constexpr std::size_t longest = 1U << 20;

  // With an empty prefix, bytes pass through unchanged.
  explicit Lines(std::string prefix) : prefix_(std::move(prefix)) {}

  // Appends `bytes` and returns the completed lines. Splits lines longer than `max_length`.
  std::string put(std::string_view bytes) {
    if (prefix_.empty()) return std::string(bytes);
    std::string lines;
    for (const char letter : bytes) {
      const bool after_end = std::exchange(after_cr_, false);
      if (letter == '\r') {
        after_cr_ = !line_.empty();
        lines += end();  // empty if a progress bar starts with a carriage return
      } else if (letter != '\n') {
        if (line_.size() == longest) lines += end();
        line_ += letter;
      } else if (!after_end) {
        lines += finished();
      }
    }
    return lines;
  }

  // Returns the unterminated last line, if any.
  std::string end() { return line_.empty() ? "" : finished(); }

 private:
  std::string finished() { return prefix_ + std::exchange(line_, {}) + '\n'; }

  std::string prefix_;
  std::string line_;       // incomplete line
  bool after_cr_ = false;  // the last byte was a carriage return that ended a line
};

class Output {
 public:
  Output(const Settings& settings, const Plan& plan, const Stream& signals) : signals_(signals) {
    const std::string& folder = settings.output_folder;
    std::error_code error;
    if (!folder.empty()) std::filesystem::create_directories(folder, error);
    if (error) fail("launch: cannot create directory {}: {}", folder, error.message());
    for (const Host& host : plan.hosts) {
      for (int rank = host.first_rank; rank < host.first_rank + host.slots; ++rank) {
        const Lines lines(settings.no_prefix || plan.size == 1 ? "" : fmt::format("[{}] ", rank));
        Voice& voice = voices_.emplace(rank, Voice{lines, lines}).first->second;
        if (folder.empty()) continue;
        voice.out_file = create(fmt::format("{}/rank.{}.out", folder, rank));
        voice.err_file = create(fmt::format("{}/rank.{}.err", folder, rank));
      }
    }
  }

  // Blocks until all output is flushed or another signal arrives.
  ~Output() {
    while (next_signal(signals_) == 0 && !(out.empty() && err.empty()))
      wait_for({&signals_}, {&out, &err}, 1);
  }

  // Forwards a chunk of a rank's output (MessageKind::out or MessageKind::err).
  void pass(const Message& said) {
    const bool good = said.kind == Kind::out;
    Voice& voice = voices_.at(said.rank);
    (good ? out : err).put((good ? voice.out : voice.err).put(said.text));
    Stream& file = good ? voice.out_file : voice.err_file;
    for (file.put(said.text); !file.empty();) file.flush();
    if (file.error() != 0)
      fail("launch: cannot write a rank's output file: {}", std::strerror(file.error()));
  }

  // Flushes the unterminated last lines of a rank that has exited.
  void end(int rank) {
    out.put(voices_.at(rank).out.end());
    err.put(voices_.at(rank).err.end());
  }

  // Prints a message from the launcher itself.
  void say(const std::string& text) { err.put("tacit launch: " + text + '\n'); }
  // Returns whether the caller should stop adding output for now.
  [[nodiscard]] bool full() const { return out.full() || err.full(); }

  Stream out = Stream::over(STDOUT_FILENO), err = Stream::over(STDERR_FILENO);

 private:
  struct Voice {
    Lines out, err;
    Stream out_file{}, err_file{};
  };

  static Stream create(const std::string& path) {
    Stream file(open(path.c_str(), O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0666));
    if (!file.open()) fail("launch: cannot write {}: {}", path, std::strerror(errno));
    return file;
  }

  const Stream& signals_;
  std::map<int, Voice> voices_;  // by rank
};

}  // namespace tacit::launch
