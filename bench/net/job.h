// Long-running multi-process jobs, each serving as one side of a benchmark.
#pragma once

#include <sys/types.h>

#include <memory>
#include <nlohmann/json.hpp>
#include <string>
#include <vector>

#include "bench/duel.h"
#include "bench/work_folder.h"

namespace tacit::bench {

// A child process that is terminated when this object is destroyed or this process dies.
class Program {
 public:
  // Redirects the output to the file `log`.
  Program(const std::vector<std::string>& words, const std::string& log);
  ~Program();
  Program(const Program&) = delete;
  Program& operator=(const Program&) = delete;

  [[nodiscard]] bool ended();
  // Waits for the process and returns its exit code, or -1 if a signal killed it.
  int wait();
  // Returns the end of the log.
  [[nodiscard]] std::string last_words() const;

 private:
  pid_t process_ = -1;
  std::string log_;
};

// A directory with two named pipes per rank (to-0, from-0, ...) that carry the protocol of commands.h.
class Ranks {
 public:
  Ranks(std::string name, int count);
  ~Ranks();
  Ranks(const Ranks&) = delete;
  Ranks& operator=(const Ranks&) = delete;

  [[nodiscard]] const std::string& folder() const { return folder_.path().native(); }
  [[nodiscard]] int count() const { return static_cast<int>(pipes_.size()); }
  // Waits until all ranks, which `program` started, are ready.
  void await(Program& program);
  // Sends a command to all ranks and returns their replies. Throws Error if a rank does not reply.
  std::vector<nlohmann::json> ask(const std::string& order);

  // Returns the time per round: the median over batches of the slowest rank's time.
  double seconds(const std::string& operation, std::size_t bytes, long rounds, long batches);
  // Returns the largest relative error on any rank after one round.
  double deviation(const std::string& operation, std::size_t bytes);

 private:
  struct Pipes {
    int to = -1, from = -1;
    std::string unread;
  };
  [[nodiscard]] nlohmann::json answer(int rank);

  std::string name_;
  WorkFolder folder_;
  std::vector<Pipes> pipes_;
  Program* program_ = nullptr;
};

// Calls `measure`, which returns seconds, and adds the CPU time that live descendant processes used
// meanwhile.
Timing with_child_cpu(const std::function<double()>& measure);

}  // namespace tacit::bench
