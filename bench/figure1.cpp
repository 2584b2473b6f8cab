#include <fmt/format.h>

#include <cmath>
#include <nlohmann/json.hpp>

#include "bench/comparison.h"
#include "bench/load.h"
#include "bench/net/mpi_jobs.h"
#include "bench/probe.h"
#include "bench/stopwatch.h"
#include "runner/run.h"

namespace tacit::bench {
namespace {

constexpr int nodes = 100;
constexpr int trials = 50;
constexpr long sample = 25;

// Runs Gossip-PGA as `tacit reproduce figure1` does.
class OurRun {
 public:
  OurRun(Workload& workload, long steps, int threads) : workload_(workload) {
    workload.world_name = parse_spelled(fmt::format("sim(nodes={}, threads={})", nodes, threads));
    recipe_ = recipe_with({{"topology", "ring"},
                           {"schedule", "every(16)"},
                           {"inner", "sgd(lr=0.2, schedule=halving(1000))"}});
    options_ = {.steps = steps + sample, .sample = sample, .evaluate = 0};
  }

  Timing run() {
    const Run run(workload_, "gossip-pga", recipe_, options_);
    watch_ = Stopwatch();
    Sink* const sinks[] = {&watch_};
    run.train(sinks, StopFlag());
    return watch_.since(0);
  }

  [[nodiscard]] double error_at(long step) const {
    for (const Sample& sample : watch_.samples()) {
      if (sample.step == step) return sample.error;
    }
    return unknown;
  }

 private:
  const Workload& workload_;
  Recipe recipe_;
  RunOptions options_;
  Stopwatch watch_;
};


struct Match {
  int threads;
  bool plain;
};

// Compares the error curves. Each side averages 50 trials on its own data, so correct runs differ by up to
// 27% (three standard errors).
std::string disagreement(const OurRun& ours, const nlohmann::json& theirs) {
  constexpr double tolerance = 0.3;
  for (std::size_t k = 0; k < theirs["steps"].size(); ++k) {
    const long step = theirs["steps"][k];
    const double mine = ours.error_at(step), other = theirs["mse"][k];
    if (std::abs(std::log(mine / other)) < tolerance) continue;
    return fmt::format("after {} steps the error is {:.4g}, but {:.4g} in the baseline", step, mine, other);
  }
  return "";
}

// The plain baseline uses array expressions in one process. The tuned one is cache-aware and uses one process
// per tacit thread.
Row compare(Workload& workload, long steps, Match match, const Effort& effort) {
  const auto [threads, plain] = match;
  const Pinned pinned(threads);
  OurRun ours(workload, steps, threads);
  const Job baseline = start_baseline("figure1.py", {plain ? "plain" : "tuned", std::to_string(steps),
 std::to_string(plain ? 1 : threads), std::to_string(sample)});
  nlohmann::json reply;
  const auto run_baseline = [&] {
    reply = baseline.ranks->ask("run").front();
    return Timing{reply["seconds"], reply["cpu_s"]};
  };
  Row row;
  row.name = fmt::format("figure1, {} thread{}, {} NumPy", threads, threads > 1 ? "s" : "",
                         plain ? "plain" : "tuned");
  row.verdict = duel(run_baseline, [&] { return ours.run(); }, effort);
  row.refusal = disagreement(ours, reply);
  row.aim = {Aim::Side::at_least, threads == 1 ? 6.0 : 12.0};

  // Each node, step and trial must read at least the cache line that holds its sample.
  constexpr std::size_t buffer = std::size_t{256} << 20;
  const double bytes_per_s = static_cast<double>(buffer) / Probe(buffer, threads).read_s();
  const double work = static_cast<double>(steps) * nodes * trials;
  row.share = 64 * work / bytes_per_s / row.verdict.second_s;
  row.limit = fmt::format("of reading one cache line per sample at {:.1f} GB/s", 1e-9 * bytes_per_s);
  row.note = fmt::format("{:.2f} ns per node, step and trial, baseline {:.2f}",
                         1e9 * row.verdict.second_s / work, 1e9 * row.verdict.first_s / work);
  return row;
}


std::vector<Row> figure1(const Effort& effort) {
  const auto task = fmt::format("logistic(trials={})", trials);
  Workload workload = make_workload(task, "sim", nodes, 0);
  const long steps = effort.quick ? 1000 : 5500;
  std::vector<Row> rows;
  for (const bool plain : {true, false}) {
    for (const int threads : {1, 2}) rows.push_back(compare(workload, steps, {threads, plain}, effort));
  }
  return rows;
}

const Registration figure1_benchmark{{"figure1", "Figure 1 with 100 nodes and 50 trials vs. vectorized NumPy", figure1}};

}  // namespace
}  // namespace tacit::bench
