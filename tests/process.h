// Runs processes for tests: any command, the tacit program, the ranks of a job, and `tacit launch`.
#pragma once

#include <sys/types.h>

#include <functional>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "base/error.h"
#include "temp_directory.h"

namespace tacit {

struct ProcessResult {
  int code = -1;  // 128 + signal if a signal killed it
  std::string out, err;
};

using Variables = std::map<std::string, std::string>;

// A child process whose output goes to files. The destructor kills it.
class Process {
 public:
  // `prepare` runs in the child, just before the command.
  Process(
      const std::vector<std::string>& command, const TempDirectory& directory,
      const Variables& variables = {}, const std::function<void()>& prepare = [] {});
  ~Process();
  Process(const Process&) = delete;
  Process& operator=(const Process&) = delete;

  // Waits for the exit code, which is 128 + signal if a signal killed it. Returns -1 after `seconds`.
  int code(double seconds = 60);
  ProcessResult result(double seconds) { return {code(seconds), out(), err()}; }
  void signal(int number) const;
  [[nodiscard]] pid_t pid() const { return pid_; }
  // Return the output so far.
  [[nodiscard]] std::string out() const { return TempDirectory::read(output_.path() / "out"); }
  [[nodiscard]] std::string err() const { return TempDirectory::read(output_.path() / "err"); }

 private:
  TempDirectory output_;
  pid_t pid_;
  int code_ = -1;
};

// Returns whether any run below `directory` has logged metrics.
bool has_logged_metrics(const std::filesystem::path& directory);

class Program {
 public:
  // `suffix` selects a program beside `tacit`, as "-bench" does.
  explicit Program(std::string suffix) : suffix_(std::move(suffix)) {}
  Program() = default;

  // Runs to completion. If `signal` is nonzero, sends it after the first metrics are logged.
  ProcessResult operator()(const std::vector<std::string>& args, int signal = 0) const;

  [[nodiscard]] const TempDirectory& directory() const { return directory_; }

 private:
  std::string suffix_ = {};
  TempDirectory directory_;
};

class Job {
 public:
  // Each process gets torchrun's variables for its rank, plus `extra_variables`.
  Job(const std::vector<std::string>& command, int processes, const Variables& extra_variables = {});

  // Overrides the command of one rank. Call before start().
  void set_command(int rank, const std::vector<std::string>& command_line);
  void start();

  // Return a process's output so far.
  [[nodiscard]] std::string out(int rank) const {
    return members_[static_cast<std::size_t>(rank)].process->out();
  }
  [[nodiscard]] std::string err(int rank) const {
    return members_[static_cast<std::size_t>(rank)].process->err();
  }
  // Blocks until rank 0 has logged its first metrics. Fails the test after a minute.
  void wait_for_metrics() const;
  void signal(int rank, int number);

  // Waits up to `seconds` in total for all processes except stopped ones. A process that is still running has
  // code -1.
  std::vector<ProcessResult> finish(double seconds);
  // Returns the seconds from the last signal to the process's exit. Valid after finish().
  [[nodiscard]] double exit_delay(int rank) const {
    return members_[static_cast<std::size_t>(rank)].exit_delay_s;
  }

  [[nodiscard]] const TempDirectory& directory() const { return directory_; }
  [[nodiscard]] int port() const { return port_; }

 private:
  struct Member {
    std::vector<std::string> command;
    std::optional<Process> process;
    bool stopped = false;
    double exit_delay_s = 0;
  };

  TempDirectory directory_;
  Variables extra_variables_;
  int port_;
  std::vector<Member> members_;
  double signaled_s_ = 0;
};

// Returns a port that is currently unused.
int free_port();

// Returns the message of the RuntimeError that `action` throws, or an empty string.
inline std::string error_or_empty(const std::function<void()>& action) {
  try {
    action();
  } catch (const RuntimeError& error) {
    return error.what();
  }
  return "";
}

// Returns whether the process exists and is not a zombie.
bool alive(pid_t pid);
// Returns the process state ('R', 'S', 'T', ...), or 0 if there is no such process.
char state_of(pid_t pid);
// Polls the condition for up to `seconds`. Returns whether it became true.
bool becomes_true(const std::function<bool()>& condition, double seconds = 30);

// Returns the launcher's flags for this many ranks, followed by `flags`.
std::vector<std::string> ranks(int count, std::vector<std::string> flags = {});

// The directory of a launcher, and the pipe or terminal that connects it to the test.
struct LauncherSetup {
  enum class Output : unsigned char { files, terminal, closed_pipe, unread_pipe };
  explicit LauncherSetup(Output output);

  TempDirectory directory;
  int test_end = -1, launcher_end = -1;
};

// A shell command that waits for LauncherProcess::go().
inline const std::string await_go = "until test -e go; do sleep 0.02; done";

class LauncherProcess : private LauncherSetup, public Process {
 public:
  using LauncherSetup::directory;
  using LauncherSetup::Output;
  using Environment = Variables;

  // Every rank runs `sh -c script`.
  explicit LauncherProcess(const std::vector<std::string>& flags, const std::string& script,
                           const Environment& environment = {}, Output output = Output::files);
  // Terminates the launcher, with SIGKILL if necessary.
  ~LauncherProcess();

  // Returns the text after `part` on each line of standard output that contains it.
  [[nodiscard]] std::vector<std::string> lines_after(const std::string& part) const;
  // Waits until the ranks have printed `count` process IDs with `echo pid $$`, and returns them.
  [[nodiscard]] std::vector<pid_t> pids(std::size_t count) const;
  [[nodiscard]] bool has_written(const std::string& part) const;

  void go() const { (void)directory.write("go", ""); }
  // Types a key such as Ctrl-C. Requires Output::terminal.
  void type(char key) const;
  // Reads the pipe of Output::unread_pipe to its end.
  std::string read_all() const;
};

}  // namespace tacit
