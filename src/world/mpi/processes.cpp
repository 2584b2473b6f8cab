#include "world/mpi/processes.h"

#include <sys/statvfs.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cstdint>
#include <cstring>
#include <span>

#include "base/error.h"
#include "world/identity.h"

namespace tacit::mpi {
namespace {

// What each process tells all others of itself.
struct Introduction {
  std::array<char, 256> host;
  long pid;
  int first;  // the lowest rank that can share memory with it
};

// What speaks against being alone, by the launcher's variables: MPI sets some of its own when it begins. A
// program built with one MPI and started by another's mpirun finds itself alone, many times over.
std::string against_being_alone() try {
  const Identity said = identify({}, process_environment(), false);
  if (said.room > 1) {
    return fmt::format(
        "mpi: Slurm has set aside room for {} processes, but this one was started alone; put srun or mpirun "
        "before it",
        said.room);
  }
  if (said.size == 1) return "";
  return fmt::format(
      "mpi: {} says that there are {} processes, but MPI finds this one alone: it was started by another MPI "
      "than tacit was built with; use that one's mpirun (mpirun.openmpi, mpirun.mpich, srun --mpi=...)",
      said.family, said.size);
} catch (const Error& error) {
  return error.what();
}

constexpr std::uintptr_t cache_line = 64;

// MPI would die of it only when the memory is touched. Both Open MPI and MPICH take it from there.
void check_room(std::size_t bytes) {
  struct statvfs shared {};
  if (statvfs("/dev/shm", &shared) != 0) return;
  const auto room = static_cast<std::size_t>(shared.f_bavail) * shared.f_frsize;
  if (bytes <= room) return;
  constexpr double mega = 1e6;
  fail(
      "mpi: the ranks of this host need {:.0f} MB of shared memory, and /dev/shm has {:.0f} MB left; make it "
      "larger (docker: --shm-size)",
      static_cast<double>(bytes) / mega, static_cast<double>(room) / mega);
}

}  // namespace

void check(int result, const char* call) {
  if (result == MPI_SUCCESS) return;
  std::array<char, MPI_MAX_ERROR_STRING + 1> text{};
  int size = 0;
  MPI_Error_string(result, text.data(), &size);
  fail<ErrorKind::other>("mpi: {} failed: {}", call, text.data());
}

Processes::Processes(const std::vector<double>& said) {
  const std::string launched = against_being_alone();
  begin();
  if (size == 1 && !launched.empty()) throw Error(launched);
  if (!said.empty() && said.size() != static_cast<std::size_t>(size)) {
    fail("mpi: `hosts` must name a host for each of the {} processes, got {}", size, said.size());
  }
  introduce(said);
}

void Processes::begin() {
  int running = 0, over = 0;
  MPI_Initialized(&running);
  MPI_Finalized(&over);
  if (over != 0) {
    fail("mpi: the program has called MPI_Finalize, after which MPI cannot be used: train before");
  }
  began_mpi = running == 0;
  // Calls of a program that has begun MPI itself are not held back by our lock.
  const int needed = began_mpi ? MPI_THREAD_SERIALIZED : MPI_THREAD_MULTIPLE;
  int provided = MPI_THREAD_SINGLE;
  check(began_mpi ? MPI_Init_thread(nullptr, nullptr, needed, &provided) : MPI_Query_thread(&provided),
        "MPI_Init_thread");
  if (provided < needed) {
    fail("mpi: this MPI gives threads too little; it must be built with support for them");
  }
  MPI_Comm_set_errhandler(MPI_COMM_WORLD, MPI_ERRORS_RETURN);  // which copies take over
  check(MPI_Comm_dup(MPI_COMM_WORLD, &all), "MPI_Comm_dup");
  check(MPI_Comm_dup(MPI_COMM_WORLD, &ending), "MPI_Comm_dup");
  MPI_Comm_rank(all, &rank);
  MPI_Comm_size(all, &size);
  check(MPI_Comm_split_type(all, MPI_COMM_TYPE_SHARED, rank, MPI_INFO_NULL, &host), "MPI_Comm_split_type");
}

void Processes::introduce(const std::vector<double>& said) {
  Introduction mine{{}, getpid(), rank};
  gethostname(mine.host.data(), mine.host.size() - 1);
  check(MPI_Bcast(&mine.first, 1, MPI_INT, 0, host), "MPI_Bcast");
  std::vector<Introduction> ranks(static_cast<std::size_t>(size));
  check(MPI_Allgather(&mine, sizeof mine, MPI_BYTE, ranks.data(), sizeof mine, MPI_BYTE, all),
        "MPI_Allgather");
  for (std::size_t k = 0; k < ranks.size(); ++k) {
    const auto before = std::span(ranks).first(k);
    members.push_back({ranks[k].host.data(), "", "", ranks[k].pid});
    hosts.emplace_back(ranks[k].first, said.empty() ? 0 : said[k]);
    local_ranks.push_back(static_cast<int>(std::ranges::count(before, ranks[k].first, &Introduction::first)));
  }
}

Processes::~Processes() {
  for (MPI_Comm* one : {&host, &ending, &all}) MPI_Comm_free(one);
}

Window::Window(const Processes& processes, std::size_t bytes) : processes_(processes), bytes_(bytes) {
  const std::lock_guard lock(processes.calls);
  int ranks = 0;
  MPI_Comm_size(processes.host, &ranks);
  check_room(bytes * static_cast<std::size_t>(ranks));
  MPI_Info info = MPI_INFO_NULL;
  MPI_Info_create(&info);
  // Each segment on pages of its own, near the rank that gives it.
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
    // Every process maps it at the same distance from a page.
    const auto beyond = reinterpret_cast<std::uintptr_t>(memory) % cache_line;
    segments_.push_back(static_cast<std::byte*>(memory) + (cache_line - beyond) % cache_line);
  }
  std::memset(segment(processes.rank), 0, bytes);  // where a rank is alone it may have been used before
}

Window::~Window() {
  const std::lock_guard lock(processes_.calls);
  MPI_Win_free(&window_);
}

}  // namespace tacit::mpi
