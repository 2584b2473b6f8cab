// Long-running multi-process jobs, each serving as one side of a benchmark.
#pragma once

#include <sys/types.h>

#include <memory>
#include <nlohmann/json.hpp>
#include <string>
#include <vector>

#include "bench/paired.h"
#include "bench/temp_directory.h"

namespace tacit::bench {

// A child process that is terminated when this object is destroyed or this process dies.
class Subprocess {
 public:
  // Redirects the output to the file `log`.
  Subprocess(const std::vector<std::string>& command, const std::string& log);
  ~Subprocess();
  Subprocess(const Subprocess&) = delete;
  Subprocess& operator=(const Subprocess&) = delete;

  [[nodiscard]] bool has_exited();
  // Waits for the process and returns its exit code, or -1 if a signal killed it.
  int wait();
  // Returns the end of the log.
  [[nodiscard]] std::string log_tail() const;

 private:
  pid_t process_ = -1;
  std::string log_;
};

// A directory with two named pipes per rank (to-0, from-0, ...) that carry the protocol of commands.h.
class RankPipes {
 public:
  RankPipes(std::string name, int count);
  ~RankPipes();
  RankPipes(const RankPipes&) = delete;
  RankPipes& operator=(const RankPipes&) = delete;

  [[nodiscard]] const std::string& directory() const { return directory_.path().native(); }
  [[nodiscard]] int count() const { return static_cast<int>(pipes_.size()); }
  // Waits until all ranks, which `process` started, are ready.
  void wait_ready(Subprocess& process);
  // Sends a command to all ranks and returns their replies. Throws Error if a rank does not reply.
  std::vector<nlohmann::json> request(const std::string& command);

  // Returns the time per round: the median over batches of the slowest rank's time.
  double seconds(const std::string& operation, std::size_t bytes, long rounds, long batches);
  // Returns the largest relative error on any rank after one round.
  double max_error(const std::string& operation, std::size_t bytes);

 private:
  struct Pipes {
    int to = -1, from = -1;
    std::string unread;
  };
  [[nodiscard]] nlohmann::json read_reply(int rank);

  std::string name_;
  TempDirectory directory_;
  std::vector<Pipes> pipes_;
  Subprocess* process_ = nullptr;
};

// Calls `measure`, which returns seconds, and adds the CPU time that live descendant processes used
// meanwhile.
Timing with_child_cpu(const std::function<double()>& measure);

}  // namespace tacit::bench
