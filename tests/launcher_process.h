// Runs `tacit launch` as a subprocess, the way a shell would.
#pragma once

#include <sys/types.h>

#include <functional>
#include <map>
#include <string>
#include <vector>

#include "base/error.h"
#include "temp_directory.h"

namespace tacit {

// Returns the message of the Error that `action` throws, or an empty string.
inline std::string error_or_empty(const std::function<void()>& action) {
  try {
    action();
  } catch (const Error& error) {
    return error.what();
  }
  return "";
}

// Returns whether the process exists and is not a zombie.
bool alive(pid_t pid);
// Returns the process state ('R', 'S', 'T', ...), or 0 if there is no such process.
char state_of(pid_t pid);
// Polls the condition for up to 30 seconds. Returns whether it became true.
bool becomes_true(const std::function<bool()>& condition);

class LauncherProcess {
 public:
  enum class Output : unsigned char { files, terminal, closed_pipe, unread_pipe };
  using Environment = std::map<std::string, std::string>;

  // Every rank runs `sh -c script`.
  explicit LauncherProcess(const std::vector<std::string>& flags, const std::string& script,
                           const Environment& environment = {}, Output output = Output::files);
  // Terminates the launcher, with SIGKILL if necessary.
  ~LauncherProcess();
  LauncherProcess(const LauncherProcess&) = delete;
  LauncherProcess& operator=(const LauncherProcess&) = delete;

  // Waits for the exit code, which is 128 + signal if a signal killed it. Returns -1 after a minute.
  int code();
  void signal(int number) const;
  [[nodiscard]] pid_t pid() const { return pid_; }
  [[nodiscard]] std::string out() const;
  [[nodiscard]] std::string err() const;
  // Returns the text after `part` on each line of standard output that contains it.
  [[nodiscard]] std::vector<std::string> lines_after(const std::string& part) const;
  // Waits until the ranks have printed `count` process IDs with `echo pid $$`, and returns them.
  [[nodiscard]] std::vector<pid_t> pids(std::size_t count) const;
  [[nodiscard]] bool has_written(const std::string& part) const;

  // Types a key such as Ctrl-C. Requires Output::terminal.
  void type(char key) const;
  // Reads the pipe of Output::unread_pipe to its end.
  std::string read_all() const;

 private:
  [[noreturn]] void exec_launcher(const std::vector<std::string>& command, const Environment& environment,
                                  Output output);

  TempDirectory directory_;
  pid_t pid_ = -1;
  int test_end_ = -1, launcher_end_ = -1;
};

}  // namespace tacit
