// Communication through shared memory, compared with MPI and Gloo.
#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <thread>
#include <vector>

#include "base/system.h"
#include "bench/benchmark.h"
#include "bench/net/job.h"
#include "bench/probe.h"
#include "bench/traffic.h"
#include "kernels/ops.h"

namespace tacit::bench {
namespace {

constexpr double probe_duration_s = 0.1;
constexpr int min_rounds = 5;

// A spin barrier for two threads.
class SpinBarrier {
 public:
  void arrive(int thread) {
    const long round = ++arrivals_[static_cast<std::size_t>(thread)].count;
    while (arrivals_[static_cast<std::size_t>(1 - thread)].count.load() < round) std::this_thread::yield();
  }

 private:
  struct alignas(64) Count {
    std::atomic<long> count{0};
  };
  std::array<Count, 2> arrivals_;
};

// Runs `once` repeatedly on two threads and returns the larger of their median times.
template <class Once>
double slower_of_two(std::size_t bytes, const Once& once) {
  const double estimated_s = static_cast<double>(bytes) / 1e10;
  const int rounds = std::max(min_rounds, static_cast<int>(probe_duration_s / estimated_s));
  double seconds[2] = {};
  SpinBarrier barrier;
  {
    std::vector<std::jthread> threads;
    for (int thread = 0; thread < 2; ++thread) {
      threads.emplace_back([&, thread] {
        std::vector<double> times;
        for (int round = 0; round < rounds; ++round) {
          barrier.arrive(thread);
          const double begin = monotonic_seconds();
          once(thread, round);
          times.push_back(monotonic_seconds() - begin);
        }
        seconds[thread] = median(times);
      });
    }
  }
  return std::max(seconds[0], seconds[1]);
}

// Returns the time for the slower of two cores to update a private vector in place.
double local_update_seconds(std::size_t bytes) {
  Traffic first(bytes / sizeof(float)), second(bytes / sizeof(float));
  return slower_of_two(bytes, [&](int thread, int) { (thread == 0 ? first : second).move(Pass::update); });
}

// Returns the time for the slower of two cores to mix its vector with one that the other core has just
// written. This includes the core-to-core transfer.
double cross_core_mix_seconds(std::size_t bytes) {
  HugePages pages[] = {HugePages(bytes), HugePages(bytes), HugePages(bytes), HugePages(bytes)};
  const auto buffer = [&](int thread, int which) {
    return Buffer{pages[2 * thread + which].floats().data(), bytes / sizeof(float)};
  };
  return slower_of_two(bytes, [&](int thread, int round) {
    const int now = round % 2;
    const std::array terms = {Term{0.5F, buffer(thread, now)}, Term{0.5F, buffer(1 - thread, now)}};
    ops::combine(buffer(thread, 1 - now), terms);
  });
}

struct ShmOperation {
  const char* label;
  const char* tacit;
  std::vector<std::string> mpi;          // equivalent operations, of which the fastest is used
  double (*limit_s)(std::size_t bytes);  // lower bound on the time for two processes; null if unknown
  bool is_all_reduce = true;
};

// All-reduces the same vectors repeatedly, as MPI benchmarks do.
const ShmOperation shm_mean{"mean", "mean", {"mean", "mean-out-of-place"}, local_update_seconds};
// Overwrites the vector before each all-reduce, as training does. The write is timed too.
const ShmOperation shm_written{
    "write and mean", "write-mean", {"write-mean", "write-mean-out-of-place"}, nullptr};
// Copies from and to memory that tacit does not own.
const ShmOperation shm_copied{"copied mean", "mean-copied", shm_mean.mpi,
                              [](std::size_t bytes) { return 3 * local_update_seconds(bytes); }};
const ShmOperation shm_gossip{.label = "gossip",
                              .tacit = "gossip",
                              .mpi = {"gossip"},
                              .limit_s = cross_core_mix_seconds,
                              .is_all_reduce = false};

struct ShmCase {
  const ShmOperation& operation;
  std::size_t bytes;
  double target;  // speedup over the baseline; 0 for none
};

constexpr ShmCase all_reduce_cases[] = {
    {shm_mean, 64, 1.3},         {shm_mean, kib, 2.5},      {shm_mean, 16 * kib, 12},
    {shm_mean, 256 * kib, 10},   {shm_mean, 4 * mib, 6},    {shm_mean, 64 * mib, 6},
    {shm_written, 256 * kib, 0}, {shm_written, 4 * mib, 0}, {shm_written, 64 * mib, 0},
    {shm_copied, 4 * mib, 2},    {shm_copied, 64 * mib, 2},
};
constexpr ShmCase gossip_cases[] = {
    {shm_gossip, 256 * kib, 4}, {shm_gossip, mib, 4}, {shm_gossip, 4 * mib, 4}};
constexpr ShmCase gloo_cases[] = {
    {shm_mean, 64, 100}, {shm_mean, 16 * kib, 100}, {shm_mean, 4 * mib, 15}, {shm_mean, 64 * mib, 6}};

struct MpiTuning {
  std::string name, flags;  // the flags are for mpirun
};

// Returns MPI's default, and each all-reduce algorithm with and without kernel-assisted copies (CMA). For
// point-to-point exchanges, only the copies vary.
std::vector<MpiTuning> mpi_tunings(bool all_reduce) {
  // The variables stop glibc from releasing large buffers, which would cost MPI page faults in every round.
  const std::string flags =
      "-x MALLOC_MMAP_MAX_=0 -x MALLOC_TRIM_THRESHOLD_=1073741824 -x MALLOC_TOP_PAD_=268435456 "
      "--mca btl_vader_single_copy_mechanism ";
  const MpiTuning copies[] = {{"kernel copies", flags + "cma"}, {"no kernel copies", flags + "none"}};
  std::vector<MpiTuning> tunings = {copies[0], copies[1], {"default", ""}};
  if (!all_reduce) return tunings;
  constexpr std::array algorithms = {"linear", "reduce and broadcast", "recursive doubling",
                                     "ring",   "segmented ring",       "rabenseifner"};
  for (std::size_t k = 0; k < algorithms.size(); ++k) {
    const std::string algorithm =
        fmt::format(" --mca coll_tuned_use_dynamic_rules 1 --mca coll_tuned_allreduce_algorithm {}", k + 1);
    for (const MpiTuning& copy : copies) {
      tunings.push_back({fmt::format("{}, {}", algorithms[k], copy.name), copy.flags + algorithm});
    }
  }
  return tunings;
}

Job start_mpi(int size, const MpiTuning& tuning) {
  return {"MPI, " + tuning.name,
          size,
          {fmt::format(R"({} {} "$PROGRAMS/mpi_rank" "$DIR")", mpirun(size), tuning.flags)}};
}

Job start_tacit(int size) {
  return {"tacit", size, {mpirun(size) + R"( "$PROGRAMS/tacit_rank" "$DIR" mpi)"}};
}

// The fastest way to run a case with MPI, and the times of all candidates ("ring 541 us; ...").
struct FastestMpi {
  MpiTuning tuning;
  std::string operation;
  double seconds = 0;
  std::string all_times;
};

std::vector<FastestMpi> tune_mpi(std::span<const ShmCase> test_cases, int size) {
  std::vector<FastestMpi> fastest(test_cases.size());
  for (const MpiTuning& tuning : mpi_tunings(test_cases.front().operation.is_all_reduce)) {
    Job job = start_mpi(size, tuning);
    for (std::size_t k = 0; k < test_cases.size(); ++k) {
      FastestMpi& best = fastest[k];
      for (const std::string& operation : test_cases[k].operation.mpi) {
        const double seconds = job.estimate_seconds(operation, test_cases[k].bytes);
        best.all_times += fmt::format("{}{} ({}) {:.4g} us", best.all_times.empty() ? "" : "; ", tuning.name,
                                      operation, 1e6 * seconds);
        if (best.seconds == 0 || seconds < best.seconds) best = {tuning, operation, seconds, best.all_times};
      }
    }
  }
  return fastest;
}

Row shm_row(const ShmCase& test_case, const char* baseline_name, const Side& baseline, Job& tacit,
            const MeasureOptions& options) {
  const auto& [operation, bytes, target] = test_case;
  Row row{fmt::format("shm n={} {} {}/{}", tacit.size(), operation.label, size_text(bytes), baseline_name),
          {.at_least = target}};
  row.stats = measure_pairs(baseline, JobSide(tacit, operation.tacit, bytes, options), options);
  row.note = fmt::format("{:.4g} us, {} {:.4g} us", 1e6 * row.stats.second_s, baseline_name,
                         1e6 * row.stats.first_s);
  if (operation.limit_s != nullptr && bytes >= 256 * kib && tacit.size() == 2) {
    const double limit_s = operation.limit_s(bytes);
    row.limit_fraction = limit_s / row.stats.second_s;
    row.limit = fmt::format("of the two-core limit, {:.4g} us", 1e6 * limit_s);
  }
  return row;
}

std::vector<Row> against_mpi(std::span<const ShmCase> test_cases, int size, const MeasureOptions& options) {
  const auto fastest = tune_mpi(test_cases, size);
  Job tacit = start_tacit(size);
  std::vector<Row> rows;
  for (std::size_t k = 0; k < test_cases.size(); ++k) {
    const FastestMpi& best = fastest[k];
    Job mpi = start_mpi(size, best.tuning);
    const JobSide baseline(mpi, best.operation, test_cases[k].bytes, options);
    Row& row = rows.emplace_back(shm_row(test_cases[k], "MPI", baseline, tacit, options));
    row.note += fmt::format(" ({}, {})", best.tuning.name, best.operation);
    row.details = best.all_times;
  }
  return rows;
}

std::span<const ShmCase> select_cases(std::span<const ShmCase> all, const MeasureOptions& options) {
  return options.quick ? all.first(2) : all;
}

std::vector<Row> net_shared_mean(const MeasureOptions& options) {
  return against_mpi(select_cases(all_reduce_cases, options), 2, options);
}

std::vector<Row> net_shared_gossip(const MeasureOptions& options) {
  std::vector<Row> rows = against_mpi(select_cases(gossip_cases, options), 2, options);
  for (Row& row : against_mpi(std::span(gossip_cases).subspan(1, 1), 4, options))
    rows.push_back(std::move(row));
  return rows;
}

std::vector<Row> net_shared_gloo(const MeasureOptions& options) {
  Job gloo = start_torch(2);
  Job tacit = start_tacit(2);
  std::vector<Row> rows;
  for (const ShmCase& test_case : select_cases(gloo_cases, options)) {
    const JobSide baseline(gloo, "mean", test_case.bytes, options);
    rows.push_back(shm_row(test_case, "Gloo", baseline, tacit, options));
  }
  return rows;
}

const Registration shared_memory_benchmarks{
    {"net-shm-mean", "Shared-memory all-reduce vs. the best MPI tuning", net_shared_mean},
    {"net-shm-gossip", "Shared-memory gossip round vs. MPI_Sendrecv and mixing", net_shared_gossip},
    {"net-shm-gloo", "Shared-memory all-reduce vs. Gloo", net_shared_gloo}};

}  // namespace
}  // namespace tacit::bench
