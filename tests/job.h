// Starts several local processes the way a launcher would.
#pragma once

#include <sys/types.h>

#include <map>
#include <string>
#include <vector>

#include "program.h"

namespace tacit {

using Variables = std::map<std::string, std::string>;

class Job {
 public:
  // Each process gets torchrun's variables for its rank, plus `extra_variables`.
  Job(const std::vector<std::string>& command, int processes, const Variables& extra_variables = {});
  // Kills any process that is still running.
  ~Job();
  Job(const Job&) = delete;
  Job& operator=(const Job&) = delete;

  // Overrides the command of one rank. Call before start().
  void set_command(int rank, const std::vector<std::string>& command_line);
  void start();

  // Return a process's output so far.
  [[nodiscard]] std::string out(int rank) const;
  [[nodiscard]] std::string err(int rank) const;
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
    pid_t pid = 0;
    int status = 0;
    bool exited = false, stopped = false;
    double exit_delay_s = 0;
  };

  [[nodiscard]] std::string file(int rank, const char* kind) const;
  void exec_rank(int rank) const;

  TempDirectory directory_;
  Variables extra_variables_;
  int port_;
  std::vector<Member> members_;
  double signaled_s_ = 0;
};

// Returns a port that is currently unused.
int free_port();

}  // namespace tacit
