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
#include "launcher/agent.h"
#include "launcher/launch.h"
#include "launcher/process.h"

namespace tacit::launch {

// Splits a byte stream into prefixed lines. A carriage return also ends a line, because the progress bars of
// several processes cannot share one.
class LinePrefixer {
 public:
  static constexpr std::size_t max_length = 1U << 20;

  // With an empty prefix, bytes pass through unchanged.
  explicit LinePrefixer(std::string prefix) : prefix_(std::move(prefix)) {}

  // Appends `bytes` and returns the completed lines. Splits lines longer than `max_length`.
  std::string put(std::string_view bytes) {
    if (prefix_.empty()) return std::string(bytes);
    std::string lines;
    for (const char byte : bytes) {
      const bool follows_cr = std::exchange(after_cr_, false);
      if (byte == '\r') {
        after_cr_ = !line_.empty();
        lines += end();  // empty if a progress bar starts with a carriage return
      } else if (byte != '\n') {
        if (line_.size() == max_length) lines += end();
        line_ += byte;
      } else if (!follows_cr) {
        lines += take_line();
      }
    }
    return lines;
  }

  // Returns the unterminated last line, if any.
  std::string end() { return line_.empty() ? "" : take_line(); }

 private:
  std::string take_line() { return prefix_ + std::exchange(line_, {}) + '\n'; }

  std::string prefix_;
  std::string line_;       // incomplete line
  bool after_cr_ = false;  // the last byte was a carriage return that ended a line
};

class Output {
 public:
  Output(const Settings& settings, const Plan& plan, const Stream& signals) : signals_(signals) {
    const std::string& directory = settings.output_directory;
    std::error_code error;
    if (!directory.empty()) std::filesystem::create_directories(directory, error);
    if (error) fail("launch: cannot create directory {}: {}", directory, error.message());
    for (const Host& host : plan.hosts) {
      for (int rank = host.first_rank; rank < host.first_rank + host.slots; ++rank) {
        const LinePrefixer lines(settings.no_prefix || plan.size == 1 ? "" : fmt::format("[{}] ", rank));
        RankOutput& rank_output = ranks_.emplace(rank, RankOutput{lines, lines}).first->second;
        if (directory.empty()) continue;
        rank_output.out_file = create(fmt::format("{}/rank.{}.out", directory, rank));
        rank_output.err_file = create(fmt::format("{}/rank.{}.err", directory, rank));
      }
    }
  }

  // Blocks until all output is flushed or another signal arrives.
  ~Output() {
    while (next_signal(signals_) == 0 && !(out.empty() && err.empty()))
      wait_for({&signals_}, {&out, &err}, 1);
  }

  // Forwards a chunk of a rank's output (MessageKind::out or MessageKind::err).
  void forward(const Message& message) {
    const bool is_stdout = message.kind == MessageKind::out;
    RankOutput& rank_output = ranks_.at(message.rank);
    (is_stdout ? out : err).put((is_stdout ? rank_output.out : rank_output.err).put(message.text));
    Stream& file = is_stdout ? rank_output.out_file : rank_output.err_file;
    for (file.put(message.text); !file.empty();) file.flush();
    if (file.error() != 0) fail("launch: cannot write a rank's output file: {}", std::strerror(file.error()));
  }

  // Flushes the unterminated last lines of a rank that has exited.
  void end(int rank) {
    out.put(ranks_.at(rank).out.end());
    err.put(ranks_.at(rank).err.end());
  }

  // Prints a message from the launcher itself.
  void log(const std::string& text) { err.put("tacit launch: " + text + '\n'); }
  // Returns whether the caller should stop adding output for now.
  [[nodiscard]] bool full() const { return out.full() || err.full(); }

  Stream out = Stream::for_shared(STDOUT_FILENO), err = Stream::for_shared(STDERR_FILENO);

 private:
  struct RankOutput {
    LinePrefixer out, err;
    Stream out_file{}, err_file{};
  };

  static Stream create(const std::string& path) {
    Stream file(open(path.c_str(), O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0666));
    if (!file.open()) fail("launch: cannot write {}: {}", path, std::strerror(errno));
    return file;
  }

  const Stream& signals_;
  std::map<int, RankOutput> ranks_;  // by rank
};

}  // namespace tacit::launch
