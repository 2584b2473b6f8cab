// Single-host jobs: tacit's MPI backend, native MPI collectives, Gloo and Python baselines.
#pragma once

#include "bench/net/side.h"

namespace tacit::bench {

// A running job whose ranks are ready for commands.
struct Job {
  std::unique_ptr<RankPipes> ranks;
  std::vector<std::unique_ptr<Subprocess>> programs;
};

// A set of MPI tuning parameters.
struct Tuning {
  std::string name;
  std::vector<std::string> args;  // for mpirun
};

Job start_tacit(int size);
Job start_mpi(int size, const Tuning& tuning);
Job start_gloo(int size);
// Starts a script in bench/baselines that reads commands from stdin and replies with lines of JSON.
Job start_baseline(const std::string& script, const std::vector<std::string>& arguments);
// Start training jobs: tacit (over MPI if size > 1), plain LibTorch, and PyTorch DDP.
Job start_trainers(int size, const std::string& task);
Job start_plain(const std::string& model);
Job start_ddp(int size, const std::string& model);

// Return MPI's default and every MPI_Allreduce algorithm, each with and without kernel-assisted copies (CMA),
// or only the copy variants, for point-to-point exchanges.
std::vector<Tuning> all_tunings();
std::vector<Tuning> copy_tunings();

// The fastest tuning for a workload, and the times of all candidates ("ring 541 us; ...").
struct BestTuning {
  Tuning tuning;
  Transfer task;
  double seconds = 0;
  std::string all_times;
};
// A message size and the equivalent operations to choose from.
struct TuningRequest {
  std::size_t bytes;
  std::vector<std::string> operations;
};
std::vector<BestTuning> tune(int size, const std::vector<Tuning>& tunings,
                             const std::vector<TuningRequest>& requests);

}  // namespace tacit::bench
