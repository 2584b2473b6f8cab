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
  Job(const std::vector<std::string>& command, int processes, const Variables& more = {});
  // Kills any process that is still running.
  ~Job();
  Job(const Job&) = delete;
  Job& operator=(const Job&) = delete;

  // Overrides the command of one rank. Call before start().
  void let(int rank, const std::vector<std::string>& words);
  void start();

  // Return a process's output so far.
  [[nodiscard]] std::string out(int rank) const;
  [[nodiscard]] std::string err(int rank) const;
  // Blocks until rank 0 has logged its first metrics. Fails the test after a minute.
  void await_samples() const;
  void signal(int rank, int number);

  // Waits up to `seconds` in total for all processes except stopped ones. A process that is still running has
  // code -1.
  std::vector<Ran> finish(double seconds);
  // Returns the seconds from the last signal to the process's exit. Valid after finish().
  [[nodiscard]] double lasted(int rank) const { return members_[static_cast<std::size_t>(rank)].lasted_s; }

  [[nodiscard]] const ScratchFolder& folder() const { return folder_; }
  [[nodiscard]] int port() const { return port_; }

 private:
  struct Member {
    std::vector<std::string> command;
    pid_t pid = 0;
    int status = 0;
    bool ended = false, stopped = false;
    double lasted_s = 0;
  };

  [[nodiscard]] std::string file(int rank, const char* kind) const;
  void become(int rank) const;

  ScratchFolder folder_;
  Variables more_;
  int port_;
  std::vector<Member> members_;
  double signalled_s_ = 0;
};

// Returns a port that is currently unused.
int free_port();

}  // namespace tacit
