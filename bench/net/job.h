// Long-running multi-process jobs, each serving as one side of a benchmark.
#pragma once

#include <sys/types.h>

#include <list>
#include <nlohmann/json.hpp>
#include <string>
#include <vector>

#include "bench/paired.h"

namespace tacit::bench {

constexpr std::size_t kib = 1024, mib = 1024 * kib;

// Formats a size as "64 B", "4 KiB" or "16 MiB".
std::string size_text(std::size_t bytes);

// A temporary directory, removed with its contents on destruction.
class TempDirectory {
 public:
  TempDirectory();
  ~TempDirectory();
  TempDirectory(const TempDirectory&) = delete;
  TempDirectory& operator=(const TempDirectory&) = delete;

  [[nodiscard]] const std::string& path() const { return path_; }

 private:
  std::string path_;
};

// A child process that is terminated when this object is destroyed or this process dies.
class Subprocess {
 public:
  // Runs a shell command with its output in a log in `directory`. The command can use the variables DIR (that
  // directory), SOURCE (the repository), PROGRAMS (the directory of the rank executables) and PYTHON.
  Subprocess(const std::string& command, const std::string& directory);
  ~Subprocess();
  Subprocess(const Subprocess&) = delete;
  Subprocess& operator=(const Subprocess&) = delete;

  [[nodiscard]] bool has_exited();
  // Waits for the process and returns whether it succeeded.
  bool wait();
  [[nodiscard]] std::string log_tail() const;

 private:
  pid_t pid_ = -1;
  std::string log_;
};

// Ranks that serve the protocol of commands.h on two named pipes each (to-0, from-0, ...) in a directory.
class Job {
 public:
  // Creates the pipes for ranks that another job will start; see attach().
  Job(std::string name, int size);
  // Runs each command as a Subprocess and waits until all ranks are ready.
  Job(std::string name, int size, const std::vector<std::string>& commands);
  ~Job();

  // Waits until all ranks, which the first process of `launcher` starts, are ready.
  void attach(Job& launcher);

  [[nodiscard]] const std::string& directory() const { return directory_.path(); }
  [[nodiscard]] int size() const { return static_cast<int>(pipes_.size()); }
  // Sends a command to all ranks and returns their replies. Throws Error if a rank does not reply.
  std::vector<nlohmann::json> request(const std::string& command);
  // Returns the time per round: the median over batches of the slowest rank's time.
  double seconds(const std::string& operation, std::size_t bytes, long rounds, long batches = 1);
  // Returns a quick estimate of the time per round.
  double estimate_seconds(const std::string& operation, std::size_t bytes);

 private:
  struct Pipes {
    int to, from;
  };
  nlohmann::json read_reply(int rank);

  std::string name_;
  TempDirectory directory_;
  std::vector<Pipes> pipes_;
  std::list<Subprocess> processes_;
  Subprocess* launcher_ = nullptr;  // the job has failed if this process exits
};

// One side of a network benchmark: a job's operation, repeated long enough to detect background load.
class JobSide {
 public:
  // Calibrates the number of rounds. Throws Error if the operation's result is wrong.
  JobSide(Job& job, std::string operation, std::size_t bytes, const MeasureOptions& options);

  // Returns the time per round.
  double operator()() const;
  // Returns the number of rounds per measurement.
  [[nodiscard]] double rounds() const { return static_cast<double>(rounds_ * batches_); }

 private:
  Job& job_;
  std::string operation_;
  std::size_t bytes_;
  long rounds_, batches_;
};

// Returns the command prefix that starts `size` MPI ranks on this host.
std::string mpirun(int size);
// Starts torch_rank.py on this host. It trains `model` with DDP, or else times Gloo's all-reduce.
Job start_torch(int size, const std::string& model = "");
// Starts a script in bench/baselines that reads commands from stdin and replies with lines of JSON.
Job start_baseline(const std::string& script, const std::string& arguments = "");

}  // namespace tacit::bench
