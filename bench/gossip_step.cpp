#include <fmt/format.h>

#include <cmath>

#include "base/key.h"
#include "bench/benchmark.h"
#include "bench/load.h"
#include "bench/probe.h"
#include "bench/stopwatch.h"
#include "runner/run.h"

namespace tacit::bench {
namespace {

constexpr int ring_size = 1024;
constexpr long dim = 10000;
constexpr double lr = 0.1;
constexpr long interval = 20;
constexpr long steps = 4 * interval;  // the first interval is warmup, the last includes evaluation
constexpr long seed = 1;

class RingRun {
 public:
  explicit RingRun(int threads)
      : workload_(make_workload(fmt::format("quadratic(dim={}, flat=true)", dim),
                                fmt::format("sim(threads={})", threads), ring_size, seed)) {
    set(recipe_, "topology", "ring");
    set(recipe_, "inner", fmt::format("sgd(lr={})", lr));
    options_ = {.steps = steps, .log_every = interval, .eval_every = 0};
  }

  // Returns the time per step.
  Timing run() {
    const Run run(workload_, "gossip", recipe_, options_);
    watch_ = Stopwatch();
    Sink* const sinks[] = {&watch_};
    run.train(sinks, StopFlag());
    return {watch_.since(1).seconds / static_cast<double>(watch_.steps_since(1))};
  }

  [[nodiscard]] const std::vector<LogRecord>& samples() const { return watch_.records(); }

 private:
  Workload workload_;
  Recipe recipe_;
  RunOptions options_;
  Stopwatch watch_;
};

// Returns the variance of one coordinate across nodes after `after` steps. All coordinates are equal.
double expected_variance(long after) {
  std::vector<double> center(ring_size), x(ring_size, 0.0), y(ring_size);
  const Key key = Key(seed).at(Purpose::data);
  for (std::size_t i = 0; i < ring_size; ++i) center[i] = key.at(i).normal(0);
  for (long step = 0; step < after; ++step) {
    for (std::size_t i = 0; i < ring_size; ++i) y[i] = x[i] - lr * (x[i] - center[i]);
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

std::string consensus_mismatch(const std::vector<LogRecord>& samples) {
  for (const LogRecord& record : samples) {
    const double expected = dim * expected_variance(record.step);
    if (std::abs(record.consensus - expected) <= 1e-4 * expected) continue;
    return fmt::format("after {} steps the consensus distance is {:.6g}, expected {:.6g}", record.step,
                       record.consensus, expected);
  }
  return "";
}

std::vector<Row> gossip_step(const MeasureOptions& effort) {
  constexpr std::size_t buffers = sizeof(float) * ring_size * dim;
  std::vector<Row> rows;
  for (const int threads : {1, 2}) {
    const ScopedAffinity pinned(threads);
    RingRun ring(threads);
    BandwidthProbe probe(buffers, threads);
    Row row;
    row.name = fmt::format("gossip-step, {} thread{}", threads, threads > 1 ? "s" : "");
    row.stats = measure_pairs([&] { return ring.run(); }, [&] { return Timing{probe.copy_s()}; }, effort);
    row.error = consensus_mismatch(ring.samples());
    row.target = {Target::Side::at_most, 3.5};
    row.limit_fraction = 1 / row.stats.ratio;
    row.limit =
        fmt::format("of reading one buffer and writing another in {:.2f} ms", 1e3 * row.stats.second_s);
    row.note = fmt::format("{:.2f} ms per step", 1e3 * row.stats.first_s);
    rows.push_back(row);
  }
  return rows;
}

const Registration gossip_step_benchmark{
    {"gossip-step", "A gossip step of 1,024 nodes vs. a buffer copy", gossip_step}};

}  // namespace
}  // namespace tacit::bench
