// The processes of an MPI job and the memory that they share within a host.
#pragma once

#include <mpi.h>

#include <string>
#include <utility>
#include <vector>

#include "backends/status.h"
#include "base/mutex.h"

namespace tacit::mpi {

// Throws RuntimeError if an MPI call failed.
void check(int result, const char* call);

struct Processes {
  // Initializes MPI unless the application has done so. Collective. For tests, ranks with different
  // `host_ids` behave as if they were on different hosts.
  explicit Processes(const std::vector<double>& host_ids);
  ~Processes();

  // Returns, for example, "rank 3 (host b, pid 41)".
  [[nodiscard]] std::string name(int r) const { return describe(r, members[static_cast<std::size_t>(r)]); }
  [[nodiscard]] std::string name() const { return name(rank); }
  [[nodiscard]] int local_rank(int r) const { return local_ranks[static_cast<std::size_t>(r)]; }
  [[nodiscard]] bool same_host(int other) const {
    return hosts[static_cast<std::size_t>(other)] == hosts[static_cast<std::size_t>(rank)];
  }

  bool owns_mpi = false;
  int rank = 0, size = 1;
  std::vector<Member> members;
  std::vector<std::pair<int, double>> hosts;  // per rank: the lowest rank on its host, and its host ID
  std::vector<int> local_ranks;               // within `host`
  // Communicators of all ranks, of all ranks for shutdown (which may overlap other collectives), and of the
  // ranks that can share memory.
  MPI_Comm all = MPI_COMM_NULL, shutdown = MPI_COMM_NULL, host = MPI_COMM_NULL;
  // Held around every MPI call, as MPI_THREAD_SERIALIZED requires.
  mutable RecursiveMutex mpi_mutex;

 private:
  void initialize();
  void exchange_info(const std::vector<double>& host_ids);
};

// Shared memory with one zero-initialized segment per rank. All ranks on a host can read and write every
// segment.
class Window {
 public:
  // Construction and destruction are collective over the ranks of a host.
  Window(const Processes& processes, std::size_t bytes);
  ~Window();
  Window(const Window&) = delete;
  Window& operator=(const Window&) = delete;

  [[nodiscard]] std::size_t bytes() const { return bytes_; }
  // Returns the segment of `rank`, aligned to a cache line.
  [[nodiscard]] std::byte* segment(int rank) const {
    return segments_[static_cast<std::size_t>(processes_.local_rank(rank))];
  }

 private:
  const Processes& processes_;
  const std::size_t bytes_;
  MPI_Win window_ = MPI_WIN_NULL;
  std::vector<std::byte*> segments_;
};

}  // namespace tacit::mpi
