#include "backends/mpi/processes.h"

#include <sys/statvfs.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cstdint>
#include <cstring>
#include <span>

#include "backends/identity.h"
#include "base/error.h"

namespace tacit::mpi {
namespace {

// The information that each process sends to all others at startup.
struct ProcessInfo {
  std::array<char, 256> host;
  long pid;
  int first;  // the lowest rank that can share memory with this one
};

// Returns the error to raise if MPI reports a single process, or "". A program built with one MPI and started
// by another's mpirun runs as many independent singletons. Call before MPI_Init, which sets variables of its
// own.
std::string singleton_error() try {
  const Identity identity = resolve_identity({}, process_environment(), false);
  if (identity.allocated_tasks > 1) {
    return fmt::format(
        "mpi: Slurm allocated {} tasks, but this process was started alone; start it with srun or mpirun",
        identity.allocated_tasks);
  }
  if (identity.size == 1) return "";
  return fmt::format(
      "mpi: {} reports {} processes, but MPI sees only one; use the launcher of the MPI implementation that "
      "tacit was built with (mpirun.openmpi, mpirun.mpich, srun --mpi=...)",
      identity.launcher, identity.size);
} catch (const RuntimeError& error) {
  return error.what();
}

constexpr std::uintptr_t cache_line = 64;

// Open MPI and MPICH allocate from /dev/shm and would crash only when the memory is first touched.
void check_shared_memory(std::size_t bytes) {
  struct statvfs shared {};
  if (statvfs("/dev/shm", &shared) != 0) return;
  const auto available = static_cast<std::size_t>(shared.f_bavail) * shared.f_frsize;
  if (bytes <= available) return;
  constexpr double mega = 1e6;
  fail(
      "mpi: the ranks on this host need {:.0f} MB of shared memory, but /dev/shm has only {:.0f} MB free; "
      "increase its size (docker: --shm-size)",
      static_cast<double>(bytes) / mega, static_cast<double>(available) / mega);
}

}  // namespace

void check(int result, const char* call) {
  if (result == MPI_SUCCESS) return;
  std::array<char, MPI_MAX_ERROR_STRING + 1> text{};
  int size = 0;
  MPI_Error_string(result, text.data(), &size);
  fail<ErrorKind::other>("mpi: {} failed: {}", call, text.data());
}

Processes::Processes(const std::vector<double>& host_ids) {
  const std::string launch_error = singleton_error();
  initialize();
  if (size == 1 && !launch_error.empty()) throw RuntimeError(launch_error);
  if (!host_ids.empty() && host_ids.size() != static_cast<std::size_t>(size)) {
    fail("mpi: `hosts` must have one entry for each of the {} processes, got {}", size, host_ids.size());
  }
  exchange_info(host_ids);
}

void Processes::initialize() {
  int running = 0, finalized = 0;
  MPI_Initialized(&running);
  MPI_Finalized(&finalized);
  if (finalized != 0) {
    fail("mpi: MPI_Finalize has already been called; call it only after training");
  }
  owns_mpi = running == 0;
  // If the application initialized MPI, its own calls are not serialized by our mutex.
  const int needed = owns_mpi ? MPI_THREAD_SERIALIZED : MPI_THREAD_MULTIPLE;
  int provided = MPI_THREAD_SINGLE;
  check(owns_mpi ? MPI_Init_thread(nullptr, nullptr, needed, &provided) : MPI_Query_thread(&provided),
        "MPI_Init_thread");
  if (provided < needed) {
    fail("mpi: the MPI library provides insufficient thread support; use a build with threads enabled");
  }
  MPI_Comm_set_errhandler(MPI_COMM_WORLD, MPI_ERRORS_RETURN);  // inherited by duplicates
  check(MPI_Comm_dup(MPI_COMM_WORLD, &all), "MPI_Comm_dup");
  check(MPI_Comm_dup(MPI_COMM_WORLD, &shutdown), "MPI_Comm_dup");
  MPI_Comm_rank(all, &rank);
  MPI_Comm_size(all, &size);
  check(MPI_Comm_split_type(all, MPI_COMM_TYPE_SHARED, rank, MPI_INFO_NULL, &host), "MPI_Comm_split_type");
}

void Processes::exchange_info(const std::vector<double>& host_ids) {
  ProcessInfo local{{}, getpid(), rank};
  gethostname(local.host.data(), local.host.size() - 1);
  check(MPI_Bcast(&local.first, 1, MPI_INT, 0, host), "MPI_Bcast");
  std::vector<ProcessInfo> ranks(static_cast<std::size_t>(size));
  check(MPI_Allgather(&local, sizeof local, MPI_BYTE, ranks.data(), sizeof local, MPI_BYTE, all),
        "MPI_Allgather");
  for (std::size_t k = 0; k < ranks.size(); ++k) {
    const auto before = std::span(ranks).first(k);
    members.push_back({ranks[k].host.data(), "", "", ranks[k].pid});
    hosts.emplace_back(ranks[k].first, host_ids.empty() ? 0 : host_ids[k]);
    local_ranks.push_back(static_cast<int>(std::ranges::count(before, ranks[k].first, &ProcessInfo::first)));
  }
}

Processes::~Processes() {
  for (MPI_Comm* communicator : {&host, &shutdown, &all}) MPI_Comm_free(communicator);
}

Window::Window(const Processes& processes, std::size_t bytes) : processes_(processes), bytes_(bytes) {
  const RecursiveLock lock(processes.mpi_mutex);
  int ranks = 0;
  MPI_Comm_size(processes.host, &ranks);
  check_shared_memory(bytes * static_cast<std::size_t>(ranks));
  MPI_Info info = MPI_INFO_NULL;
  MPI_Info_create(&info);
  // Place each segment on its own pages, close to its rank.
  MPI_Info_set(info, "alloc_shared_noncontig", "true");
  void* memory = nullptr;
  const int result = MPI_Win_allocate_shared(static_cast<MPI_Aint>(bytes + cache_line), 1, info,
                                             processes.host, static_cast<void*>(&memory), &window_);
  MPI_Info_free(&info);
  check(result, "MPI_Win_allocate_shared");
  for (int rank = 0; rank < ranks; ++rank) {
    MPI_Aint size = 0;
    int unit = 0;
    check(MPI_Win_shared_query(window_, rank, &size, &unit, static_cast<void*>(&memory)),
          "MPI_Win_shared_query");
    // The offset within a page is the same in every process.
    const auto misalignment = reinterpret_cast<std::uintptr_t>(memory) % cache_line;
    segments_.push_back(static_cast<std::byte*>(memory) + (cache_line - misalignment) % cache_line);
  }
  std::memset(segment(processes.rank), 0, bytes);  // a single-rank window may reuse memory
}

Window::~Window() {
  const RecursiveLock lock(processes_.mpi_mutex);
  MPI_Win_free(&window_);
}

}  // namespace tacit::mpi
