#include <fmt/format.h>

#include <algorithm>
#include <cmath>

#include "bench/benchmark.h"
#include "bench/net/links.h"

namespace tacit::bench {
namespace {

// A model whose gradient takes longer to compute than its parameters take to send.
struct OverlapCase {
  const char* rate;
  const char* task;
  std::size_t parameters;
};

constexpr OverlapCase gigabit = {"1gbit", "mlp(layers=2, eval_samples=32, hidden=1000",
                                 32 * 1000 + 1000 + 1000 * 1000 + 1000 + 1000 * 10 + 10};
constexpr OverlapCase slow = {"200mbit", "mlp(layers=2, eval_samples=32, hidden=440",
                              32 * 440 + 440 + 440 * 440 + 440 + 440 * 10 + 10};
constexpr double compute_ratio = 1.4;  // compute time / communication time
constexpr double measured_s = 0.6;
constexpr std::size_t first_batch = 64;
constexpr int calibration_rounds = 4;
// A larger relative change in compute time during a measurement means that the machine's speed changed.
constexpr double max_drift = 0.04;

// `ratio` is the overlapped fraction of the shorter of compute and communication. `first_s` is a blocking
// step and `second_s` a step with delay = 1.
struct OverlapSample : PairSample {
  double compute_s = 0, exchange_s = 0;
};

std::vector<Row> overlap_rows(const OverlapCase& test_case, MeasureOptions options) {
  options.network = true;
  EmulatedHosts hosts(2, {"TACIT", "TRAINERS"}, test_case.task);
  hosts.set_rate(test_case.rate);
  Job& trainers = hosts.job("TRAINERS");
  const std::size_t bytes = test_case.parameters * sizeof(float);
  const auto exchange_seconds = [&](long rounds) {
    hosts.job("TACIT").seconds("gossip", bytes, 3);  // warmup, as before the timed training steps
    return hosts.job("TACIT").seconds("gossip", bytes, rounds);
  };

  const double target_s = compute_ratio * exchange_seconds(5);
  const long steps = std::max(5L, std::lround(measured_s / target_s));
  std::size_t batch = first_batch;
  // Iterate because the compute time is not linear in the batch size.
  for (int round = 0; round < calibration_rounds; ++round) {
    const double factor = target_s / trainers.seconds("compute", batch, 5);
    batch = std::max<std::size_t>(8, static_cast<std::size_t>(factor * static_cast<double>(batch)));
  }

  const auto measure = [&] {
    OverlapSample sample;
    double before_s = 0, after_s = 0;
    const auto run_all = [&] {
      sample.exchange_s = exchange_seconds(steps);
      before_s = trainers.seconds("compute", batch, steps);
      sample.second_s = hosts.require_traffic(static_cast<double>(bytes) * static_cast<double>(steps),
                                              [&] { return trainers.seconds("stale", batch, steps); });
      after_s = trainers.seconds("compute", batch, steps);
      sample.first_s = trainers.seconds("blocking", batch, steps);
    };
    sample.background_cores = background_cores_during(run_all, options);
    const double drift = std::abs(after_s / before_s - 1);
    sample.disturbance = std::max(sample.background_cores / options.background_cores, drift / max_drift);
    sample.compute_s = (before_s + after_s) / 2;
    sample.ratio = (sample.compute_s + sample.exchange_s - sample.second_s) /
                   std::min(sample.compute_s, sample.exchange_s);
    return sample;
  };
  measure();  // warmup
  std::vector<PairSample> samples;
  std::vector<double> compute, exchange;
  for (int k = 0; k < options.pairs; ++k) {
    const OverlapSample sample = least_disturbed(measure, options.retries);
    samples.push_back(sample);
    compute.push_back(sample.compute_s);
    exchange.push_back(sample.exchange_s);
  }

  Row row{fmt::format("tcp n=2 {} delay=1 overlap", test_case.rate), {.at_least = 0.9}};
  row.stats = summarize(samples);
  const double compute_s = median(compute), exchange_s = median(exchange);
  row.limit_fraction = std::max(compute_s, exchange_s) / row.stats.second_s;
  row.limit = "of the longer of compute and communication";
  row.note = fmt::format(
      "compute {:.4g} ms per step (batch {}), {:.3g} MB sent in {:.4g} ms (single TCP stream: {:.4g} MB/s); "
      "a step takes {:.4g} ms with delay = 1 and {:.4g} ms blocking; one core per process",
      1e3 * compute_s, batch, 1e-6 * static_cast<double>(bytes), 1e3 * exchange_s, 1e-6 * hosts.goodput(),
      1e3 * row.stats.second_s, 1e3 * row.stats.first_s);
  return {row};
}

const Registration overlap_benchmarks{
    {"net-overlap-200", "Communication hidden by asynchronous rounds on 200 Mbit/s links",
     [](const MeasureOptions& options) { return overlap_rows(slow, options); }},
    {"net-overlap-1000", "Communication hidden by asynchronous rounds on 1 Gbit/s links",
     [](const MeasureOptions& options) { return overlap_rows(gigabit, options); }}};

}  // namespace
}  // namespace tacit::bench
