#include <fmt/format.h>

#include <cmath>
#include <nlohmann/json.hpp>

#include "bench/benchmark.h"
#include "bench/load.h"
#include "bench/net/local_jobs.h"
#include "bench/probe.h"
#include "bench/stopwatch.h"
#include "runner/run.h"

namespace tacit::bench {
namespace {

constexpr int nodes = 100;
constexpr int trials = 50;
constexpr long sample = 25;

// Runs Gossip-PGA as `tacit reproduce figure1` does.
class Figure1Run {
 public:
  Figure1Run(Workload& workload, long steps, int threads) : workload_(workload) {
    workload.backend_spec = parse_spec(fmt::format("sim(nodes={}, threads={})", nodes, threads));
    recipe_ = recipe_with(
        {{"topology", "ring"}, {"schedule", "every(16)"}, {"inner", "sgd(lr=0.2, schedule=halving(1000))"}});
    options_ = {.steps = steps + sample, .log_every = sample, .eval_every = 0};
  }

  Timing run() {
    const Run run(workload_, "gossip-pga", recipe_, options_);
    watch_ = Stopwatch();
    Sink* const sinks[] = {&watch_};
    run.train(sinks, StopFlag());
    return watch_.since(0);
  }

  [[nodiscard]] double error_at(long step) const {
    for (const LogRecord& sample : watch_.records()) {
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

struct BaselineSetup {
  int threads;
  bool plain;
};

// Compares the error curves. Each side averages 50 trials on its own data, so correct runs differ by up to
// 27% (three standard errors).
std::string curve_mismatch(const Figure1Run& tacit_run, const nlohmann::json& baseline_reply) {
  constexpr double tolerance = 0.3;
  for (std::size_t k = 0; k < baseline_reply["steps"].size(); ++k) {
    const long step = baseline_reply["steps"][k];
    const double actual = tacit_run.error_at(step), expected = baseline_reply["mse"][k];
    if (std::abs(std::log(actual / expected)) < tolerance) continue;
    return fmt::format("after {} steps the error is {:.4g}, but {:.4g} in the baseline", step, actual,
                       expected);
  }
  return "";
}

// The plain baseline uses array expressions in one process. The tuned one is cache-aware and uses one process
// per tacit thread.
Row compare(Workload& workload, long steps, BaselineSetup setup, const MeasureOptions& effort) {
  const auto [threads, plain] = setup;
  const ScopedAffinity pinned(threads);
  Figure1Run tacit_run(workload, steps, threads);
  const Job baseline =
      start_baseline("figure1.py", {plain ? "plain" : "tuned", std::to_string(steps),
                                    std::to_string(plain ? 1 : threads), std::to_string(sample)});
  nlohmann::json reply;
  const auto run_baseline = [&] {
    reply = baseline.ranks->request("run").front();
    return Timing{reply["seconds"], reply["cpu_s"]};
  };
  Row row;
  row.name = fmt::format("figure1, {} thread{}, {} NumPy", threads, threads > 1 ? "s" : "",
                         plain ? "plain" : "tuned");
  row.stats = measure_pairs(
      run_baseline, [&] { return tacit_run.run(); }, effort);
  row.error = curve_mismatch(tacit_run, reply);
  row.target = {Target::Side::at_least, threads == 1 ? 6.0 : 12.0};

  // Each node, step and trial must read at least the cache line that holds its sample.
  constexpr std::size_t buffer = std::size_t{256} << 20;
  const double bytes_per_s = static_cast<double>(buffer) / BandwidthProbe(buffer, threads).read_s();
  const double work = static_cast<double>(steps) * nodes * trials;
  row.limit_fraction = 64 * work / bytes_per_s / row.stats.second_s;
  row.limit = fmt::format("of reading one cache line per sample at {:.1f} GB/s", 1e-9 * bytes_per_s);
  row.note = fmt::format("{:.2f} ns per node, step and trial, baseline {:.2f}",
                         1e9 * row.stats.second_s / work, 1e9 * row.stats.first_s / work);
  return row;
}

std::vector<Row> figure1(const MeasureOptions& effort) {
  const auto task = fmt::format("logistic(trials={})", trials);
  Workload workload = make_workload(task, "sim", nodes, 0);
  const long steps = effort.quick ? 1000 : 5500;
  std::vector<Row> rows;
  for (const bool plain : {true, false}) {
    for (const int threads : {1, 2}) rows.push_back(compare(workload, steps, {threads, plain}, effort));
  }
  return rows;
}

const Registration figure1_benchmark{
    {"figure1", "Figure 1 with 100 nodes and 50 trials vs. vectorized NumPy", figure1}};

}  // namespace
}  // namespace tacit::bench
