// Benchmarks of the simulator's speed.
#include <fmt/format.h>

#include <algorithm>
#include <cassert>
#include <cmath>

#include "base/key.h"
#include "base/system.h"
#include "bench/benchmark.h"
#include "bench/net/job.h"
#include "bench/probe.h"
#include "runner/adjust.h"
#include "runner/run.h"

namespace tacit::bench {
namespace {

// The log records of one training run, and the time at which each was written.
class TimedLog final : public Sink {
 public:
  TimedLog(const Workload& workload, const Recipe& recipe, long steps, long log_every) {
    const Run run(workload, "benchmark", recipe, {.steps = steps, .log_every = log_every, .eval_every = 0});
    Sink* const sinks[] = {this};
    run.train(sinks, StopFlag());
  }

  void on_metrics(const LogRecord& record) override {
    records.push_back(record);
    times_.push_back(monotonic_seconds());
  }

  // Returns the time from record `first` to the second to last; the last one includes evaluation.
  [[nodiscard]] double seconds_since(std::size_t first) const {
    assert(times_.size() > first + 2);
    return times_[times_.size() - 2] - times_[first];
  }

  std::vector<LogRecord> records;

 private:
  std::vector<double> times_;
};

constexpr int figure1_nodes = 100, figure1_trials = 50;
constexpr long figure1_log_every = 25;

// Compares the error curves. Each side averages 50 trials on its own data, so correct runs differ by up to
// 27% (three standard errors).
std::string curve_mismatch(const std::vector<LogRecord>& records, const std::vector<double>& baseline) {
  constexpr double tolerance = 0.3;
  for (std::size_t k = 0; k < baseline.size(); ++k) {
    const long step = static_cast<long>(k + 1) * figure1_log_every;
    const auto record = std::ranges::find(records, step, &LogRecord::step);
    const double actual = record != records.end() ? record->error : unknown, expected = baseline[k];
    if (std::abs(std::log(actual / expected)) < tolerance) continue;
    return fmt::format("after {} steps the error is {:.4g}, but {:.4g} in the baseline", step, actual,
                       expected);
  }
  return "";
}

// Runs Gossip-PGA as `tacit reproduce figure1` does. The plain baseline uses array expressions in one
// process. The tuned one is cache-aware and uses one process per tacit thread.
Row figure1_row(Workload& workload, const std::string& variant, int threads, const MeasureOptions& options) {
  const ScopedAffinity pinned(threads);
  const long steps = options.quick ? 1000 : 5500;
  workload.backend_spec = parse_spec(fmt::format("sim(nodes={}, threads={})", figure1_nodes, threads));
  const Recipe recipe = recipe_with(
      {{"topology", "ring"}, {"schedule", "every(16)"}, {"inner", "sgd(lr=0.2, schedule=halving(1000))"}});
  std::vector<LogRecord> records;
  const auto run_tacit = [&] {
    const TimedLog log(workload, recipe, steps + figure1_log_every, figure1_log_every);
    records = log.records;
    return log.seconds_since(0);
  };
  const int processes = variant == "plain" ? 1 : threads;
  Job baseline =
      start_baseline("figure1.py", fmt::format("{} {} {} {}", variant, steps, processes, figure1_log_every));
  nlohmann::json reply;
  const auto run_baseline = [&] {
    reply = baseline.request("run").front();
    return reply["seconds"].get<double>();
  };
  Row row{fmt::format("figure1, {} thread{}, {} NumPy", threads, threads > 1 ? "s" : "", variant),
          {.at_least = threads == 1 ? 6.0 : 12.0}};
  row.stats = measure_pairs(run_baseline, run_tacit, options);
  row.error = curve_mismatch(records, reply["mse"]);

  // Each node, step and trial must read at least the cache line that holds its sample.
  constexpr std::size_t buffer = std::size_t{256} << 20;
  const double bytes_per_s = static_cast<double>(buffer) / BandwidthProbe(buffer, threads).read_s();
  const double work = static_cast<double>(steps) * figure1_nodes * figure1_trials;
  row.limit_fraction = 64 * work / bytes_per_s / row.stats.second_s;
  row.limit = fmt::format("of reading one cache line per sample at {:.1f} GB/s", 1e-9 * bytes_per_s);
  row.note = fmt::format("{:.2f} ns per node, step and trial, baseline {:.2f}",
                         1e9 * row.stats.second_s / work, 1e9 * row.stats.first_s / work);
  return row;
}

std::vector<Row> figure1(const MeasureOptions& options) {
  Workload workload =
      make_workload(fmt::format("logistic(trials={})", figure1_trials), "sim", figure1_nodes, 0);
  std::vector<Row> rows;
  for (const char* variant : {"plain", "tuned"}) {
    for (const int threads : {1, 2}) rows.push_back(figure1_row(workload, variant, threads, options));
  }
  return rows;
}

constexpr int ring_size = 1024;
constexpr long ring_dim = 10000, ring_seed = 1;
constexpr double ring_lr = 0.1;

// Returns the variance of one coordinate across nodes after `steps` steps. All coordinates are equal.
double expected_variance(long steps) {
  std::vector<double> center(ring_size), x(ring_size, 0.0), y(ring_size);
  const Key key = Key(ring_seed).at(Purpose::data);
  for (std::size_t i = 0; i < ring_size; ++i) center[i] = key.at(i).normal(0);
  for (long step = 0; step < steps; ++step) {
    for (std::size_t i = 0; i < ring_size; ++i) y[i] = x[i] - ring_lr * (x[i] - center[i]);
    for (std::size_t i = 0; i < ring_size; ++i)
      x[i] = (y[(i + ring_size - 1) % ring_size] + y[i] + y[(i + 1) % ring_size]) / 3;
  }
  double sum = 0, squares = 0;
  for (const double value : x) {
    sum += value / ring_size;
    squares += value * value / ring_size;
  }
  return squares - sum * sum;
}

std::string consensus_mismatch(const std::vector<LogRecord>& records) {
  for (const LogRecord& record : records) {
    const double expected = ring_dim * expected_variance(record.step);
    if (std::abs(record.consensus - expected) <= 1e-4 * expected) continue;
    return fmt::format("after {} steps the consensus distance is {:.6g}, expected {:.6g}", record.step,
                       record.consensus, expected);
  }
  return "";
}

std::vector<Row> gossip_step(const MeasureOptions& options) {
  constexpr long interval = 20;  // of four, the first is warmup and the last includes evaluation
  const Recipe recipe = recipe_with({{"topology", "ring"}, {"inner", fmt::format("sgd(lr={})", ring_lr)}});
  std::vector<Row> rows;
  for (const int threads : {1, 2}) {
    const ScopedAffinity pinned(threads);
    const Workload workload = make_workload(fmt::format("quadratic(dim={}, flat=true)", ring_dim),
                                            fmt::format("sim(threads={})", threads), ring_size, ring_seed);
    std::vector<LogRecord> records;
    const auto step_seconds = [&] {
      const TimedLog log(workload, recipe, 4 * interval, interval);
      records = log.records;
      return log.seconds_since(1) / static_cast<double>(records[records.size() - 2].step - records[1].step);
    };
    BandwidthProbe probe(sizeof(float) * ring_size * ring_dim, threads);
    Row row{fmt::format("gossip-step, {} thread{}", threads, threads > 1 ? "s" : ""), {.at_most = 3.5}};
    row.stats = measure_pairs(
        step_seconds, [&] { return probe.copy_s(); }, options);
    row.error = consensus_mismatch(records);
    row.limit_fraction = 1 / row.stats.ratio;
    row.limit =
        fmt::format("of reading one buffer and writing another in {:.2f} ms", 1e3 * row.stats.second_s);
    row.note = fmt::format("{:.2f} ms per step", 1e3 * row.stats.first_s);
    rows.push_back(row);
  }
  return rows;
}

const Registration simulator_benchmarks{
    {"figure1", "Figure 1 with 100 nodes and 50 trials vs. vectorized NumPy", figure1},
    {"gossip-step", "A gossip step of 1,024 nodes vs. a buffer copy", gossip_step}};

}  // namespace
}  // namespace tacit::bench
