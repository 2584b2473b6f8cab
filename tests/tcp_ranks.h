// Runs a TCP job whose ranks are threads or forked processes of the test.
#pragma once

#include <filesystem>
#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "backends/tcp/tcp.h"
#include "temp_directory.h"

namespace tacit::tcp::test {

using Configure = std::function<void(int rank, JobSettings& settings)>;

// The ranks of a job, which rendezvous through a file in a temporary directory.
class Ranks {
 public:
  explicit Ranks(int size, Configure configure = {});

  [[nodiscard]] int size() const { return size_; }
  [[nodiscard]] JobSettings settings(int rank) const;
  [[nodiscard]] const TempDirectory& directory() const { return directory_; }

  using Body = std::function<void(Backend& backend)>;
  // Runs `body` on every rank in its own thread. Returns each rank's error message, or "" on success.
  [[nodiscard]] std::vector<std::string> run(const Body& body) const;
  // Runs one rank on the calling thread.
  [[nodiscard]] std::string run_one(int rank, const Body& body) const;

 private:
  int size_;
  Configure configure_;
  TempDirectory directory_;
};

// Runs the ranks of a job as forked processes. The destructor kills any that are still running.
class ForkedRanks {
 public:
  ForkedRanks(const Ranks& ranks, const Ranks::Body& body);
  ~ForkedRanks();
  ForkedRanks(const ForkedRanks&) = delete;
  ForkedRanks& operator=(const ForkedRanks&) = delete;

  void signal(int rank, int number) const;
  [[nodiscard]] int pid(int rank) const { return pids_[static_cast<std::size_t>(rank)]; }
  // Blocks until `rank` has called mark().
  void await_mark(int rank) const;
  // Returns the rank's error message, "" on success, or "still running" after the timeout.
  [[nodiscard]] std::string wait_for_exit(int rank, double seconds);

 private:
  const Ranks& ranks_;
  std::vector<int> pids_;
};
// Signals await_mark() from a forked rank.
void mark(const Ranks& ranks, int rank);

// Returns an environment that contains only `variables`.
Environment environment_with(std::vector<std::pair<std::string, std::string>> variables);
inline const std::string some_secret(64, '7'), other_secret(64, '8');

// Returns a factory for programs that call `step` once per phase until it returns false.
using Step = std::function<bool(Engine& engine, long step)>;
NodeFactory steps(Step step);
// Returns a factory for programs that sum rank + step over all ranks `count` times and check the result.
NodeFactory averaging(long count);

}  // namespace tacit::tcp::test
