#include "bench/net/local_jobs.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <cstdlib>
#include <thread>

namespace tacit::bench {
namespace {

std::string program(const char* name) {
  return std::string(TACIT_BENCH_FOLDER "/") + name;
}

bool oversubscribed(int size) {
  return size > static_cast<int>(std::thread::hardware_concurrency());
}

std::vector<std::string> mpirun(int size) {
  std::vector<std::string> args = {
      "env", "OMPI_ALLOW_RUN_AS_ROOT=1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1", "mpirun",
      "-np", std::to_string(size)};
  const std::vector<std::string> binding =
      oversubscribed(size) ? std::vector<std::string>{"--oversubscribe", "--bind-to",           "none",
                                                      "--mca",           "mpi_yield_when_idle", "1"}
                           : std::vector<std::string>{"--bind-to", "core", "--map-by", "core"};
  args.insert(args.end(), binding.begin(), binding.end());
  return args;
}

// Stops glibc from releasing large buffers, which would cost MPI page faults in every round.
const std::vector<std::string> keep_memory = {
    "-x", "MALLOC_MMAP_MAX_=0", "-x", "MALLOC_TRIM_THRESHOLD_=1073741824", "-x", "MALLOC_TOP_PAD_=268435456"};

void append(std::vector<std::string>& args, const std::vector<std::string>& more) {
  args.insert(args.end(), more.begin(), more.end());
}

// Single-process jobs share one core because the cores of a virtual machine differ in speed.
const std::vector<std::string> on_one_core = {"taskset", "-c", "1", "env", "OMP_NUM_THREADS=1"};

std::string python() {
  const char* path = std::getenv("TACIT_PYTHON");
  return path != nullptr ? path : "/usr/bin/python3";
}

// A process to start: `command`, then the job's directory, then `arguments`.
struct Launch {
  std::vector<std::string> command, arguments;
};
Job start_job(const std::string& name, int size, const std::vector<Launch>& launches) {
  Job job{std::make_unique<RankPipes>(name, size), {}};
  for (auto [command, arguments] : launches) {
    command.push_back(job.ranks->directory());
    append(command, arguments);
    const std::string log = fmt::format("{}/log-{}", job.ranks->directory(), job.programs.size());
    job.programs.push_back(std::make_unique<Subprocess>(command, log));
  }
  job.ranks->wait_ready(*job.programs.front());
  return job;
}

std::vector<std::string> concat(std::vector<std::string> first, const std::vector<std::string>& second) {
  append(first, second);
  return first;
}

// Starts one process per rank with the arguments DIR RANK SIZE, followed by `extra`.
Job start_python(const std::string& name, int size, const std::string& file,
                 const std::vector<std::string>& extra) {
  std::vector<Launch> launches;
  for (int rank = 0; rank < size; ++rank) {
    std::vector<std::string> command;
    if (!oversubscribed(size)) command = {"taskset", "-c", std::to_string(rank)};
    append(command, {"env", "OMP_NUM_THREADS=1", "GLOO_SOCKET_IFNAME=lo", python(),
                     TACIT_SOURCE_DIR "/bench/" + file});
    launches.push_back({command, concat({std::to_string(rank), std::to_string(size)}, extra)});
  }
  return start_job(name, size, launches);
}

}  // namespace

Job start_baseline(const std::string& script, const std::vector<std::string>& arguments) {
  return start_job(script, 1,
                   {{{"sh", "-c", R"(exec "$@" <"$0/to-0" >"$0/from-0")"},
                     concat({python(), TACIT_SOURCE_DIR "/bench/baselines/" + script}, arguments)}});
}

Job start_tacit(int size) {
  return start_job("tacit", size, {{concat(mpirun(size), {program("tacit_rank")}), {"mpi"}}});
}

Job start_mpi(int size, const Tuning& tuning) {
  const auto launcher = concat(mpirun(size), tuning.args);
  return start_job("MPI, " + tuning.name, size, {{concat(launcher, {program("mpi_rank")}), {}}});
}

Job start_gloo(int size) {
  return start_python("Gloo", size, "net/gloo_rank.py", {});
}

Job start_trainers(int size, const std::string& task) {
  const auto command = concat(size > 1 ? mpirun(size) : on_one_core, {program("trainer_rank")});
  return start_job("tacit", size, {{command, {size > 1 ? "mpi" : "sim(nodes=1)", task}}});
}

Job start_plain(const std::string& model) {
  // Matches tacit's allocator settings, which reuse memory across steps.
  const auto command = concat(on_one_core, {"MALLOC_MMAP_THRESHOLD_=1073741824",
                                            "MALLOC_TRIM_THRESHOLD_=1073741824", program("plain_rank")});
  return start_job("LibTorch", 1, {{command, {model}}});
}

Job start_ddp(int size, const std::string& model) {
  return start_python("DDP", size, "train/ddp_rank.py", {model});
}

std::vector<Tuning> copy_tunings() {
  std::vector<Tuning> tunings = {{"kernel copies", {"--mca", "btl_vader_single_copy_mechanism", "cma"}},
                                 {"no kernel copies", {"--mca", "btl_vader_single_copy_mechanism", "none"}}};
  for (Tuning& tuning : tunings) append(tuning.args, keep_memory);
  tunings.push_back({"default", {}});
  return tunings;
}

std::vector<Tuning> all_tunings() {
  constexpr std::array<const char*, 6> algorithms = {"linear", "reduce and broadcast", "recursive doubling",
                                                     "ring",   "segmented ring",       "rabenseifner"};
  std::vector<Tuning> tunings = copy_tunings();
  const std::size_t copies = 2;
  for (std::size_t k = 0; k < algorithms.size(); ++k) {
    for (std::size_t c = 0; c < copies; ++c) {
      Tuning tuning = tunings[c];
      tuning.name = fmt::format("{}, {}", algorithms[k], tuning.name);
      append(tuning.args, {"--mca", "coll_tuned_use_dynamic_rules", "1", "--mca",
                           "coll_tuned_allreduce_algorithm", std::to_string(k + 1)});
      tunings.push_back(tuning);
    }
  }
  return tunings;
}

std::vector<BestTuning> tune(int size, const std::vector<Tuning>& tunings,
                             const std::vector<TuningRequest>& requests) {
  std::vector<BestTuning> best(requests.size());
  for (const Tuning& tuning : tunings) {
    const Job job = start_mpi(size, tuning);
    for (std::size_t k = 0; k < requests.size(); ++k) {
      for (const std::string& operation : requests[k].operations) {
        const Transfer task{operation, requests[k].bytes};
        const double seconds = estimate_round_seconds(*job.ranks, task);
        BestTuning& choice = best[k];
        choice.all_times += fmt::format("{}{} ({}) {:.4g} us", choice.all_times.empty() ? "" : "; ",
                                        tuning.name, operation, 1e6 * seconds);
        if (choice.seconds > 0 && choice.seconds <= seconds) continue;
        choice = {tuning, task, seconds, choice.all_times};
      }
    }
  }
  return best;
}

}  // namespace tacit::bench
