#include <fmt/format.h>

#include <algorithm>
#include <cmath>

#include "bench/load.h"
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

class Overlap {
 public:
  explicit Overlap(const OverlapCase& test_case) : case_(test_case), hosts_(2, {"TRAINERS"}, test_case.task) {
    hosts_.set_rate(test_case.rate);
    const double target_s = compute_ratio * seconds("exchange", bytes(), 5);
    // Iterate because the compute time is not linear in the batch size.
    for (int round = 0; round < calibration_rounds; ++round) {
      const double factor = target_s / seconds("compute", batch_, 5);
      batch_ = std::max<std::size_t>(8, static_cast<std::size_t>(factor * static_cast<double>(batch_)));
    }
    steps_ = std::max(5L, std::lround(measured_s / target_s));
  }

  // `ratio` is the overlapped fraction of the shorter of compute and communication. `first_s` is a blocking
  // step and `second_s` a step with delay = 1.
  struct Times : PairSample {
    double compute_s = 0, exchange_s = 0;
  };

  Times measure(const MeasureOptions& options) {
    const LoadMonitor load(LoadMonitor::Interrupts::benchmark);
    Times times;
    double drift = 0;
    const Timing total = with_child_cpu([&] {
      times.exchange_s = seconds("exchange", bytes(), steps_);
      const double before_s = seconds("compute", batch_, steps_);
      const auto sent = hosts_.sent();
      times.second_s = seconds("stale", batch_, steps_);
      hosts_.require_sent(sent, static_cast<double>(bytes()) * static_cast<double>(steps_));
      const double after_s = seconds("compute", batch_, steps_);
      times.compute_s = (before_s + after_s) / 2;
      drift = std::abs(after_s / before_s - 1);
      return seconds("blocking", batch_, steps_);
    });
    times.first_s = total.seconds;
    times.background_cores = load.background_cores(total.helper_cpu_s);
    times.disturbance = std::max(times.background_cores / options.background_cores, drift / max_drift);
    times.ratio =
        (times.compute_s + times.exchange_s - times.second_s) / std::min(times.compute_s, times.exchange_s);
    return times;
  }

  [[nodiscard]] std::size_t batch() const { return batch_; }
  [[nodiscard]] double goodput() const { return hosts_.goodput(); }
  [[nodiscard]] std::size_t bytes() const { return case_.parameters * sizeof(float); }

 private:
  double seconds(const std::string& operation, std::size_t size, long steps) {
    return hosts_.job("TRAINERS").seconds(operation, size, steps, 1);
  }

  OverlapCase case_;
  EmulatedHosts hosts_;
  std::size_t batch_ = first_batch;
  long steps_ = 5;
};

std::vector<Row> overlap_rows(const OverlapCase& test_case, const MeasureOptions& options) {
  Overlap overlap(test_case);
  Row row;
  row.name = fmt::format("tcp n=2 {} delay=1 overlap", test_case.rate);
  row.target = {Target::Side::at_least, 0.9};
  (void)overlap.measure(options);
  std::vector<PairSample> samples;
  std::vector<double> compute, exchange;
  for (int k = 0; k < options.pairs; ++k) {
    const auto times = least_disturbed([&] { return overlap.measure(options); }, options.retries);
    samples.push_back(times);
    compute.push_back(times.compute_s);
    exchange.push_back(times.exchange_s);
  }
  row.stats = summarize(samples);
  const double compute_s = median(compute), exchange_s = median(exchange);
  row.limit_fraction = std::max(compute_s, exchange_s) / row.stats.second_s;
  row.limit = "of the longer of compute and communication";
  row.note = fmt::format(
      "compute {:.4g} ms per step (batch {}), {:.3g} MB sent in {:.4g} ms (single TCP stream: {:.4g} MB/s); "
      "a step takes {:.4g} ms with delay = 1 and {:.4g} ms blocking; one core per process",
      1e3 * compute_s, overlap.batch(), 1e-6 * static_cast<double>(overlap.bytes()), 1e3 * exchange_s,
      1e-6 * overlap.goodput(), 1e3 * row.stats.second_s, 1e3 * row.stats.first_s);
  return {row};
}

const Registration overlap_benchmarks{
    {"net-overlap-200", "Communication hidden by asynchronous rounds on 200 Mbit/s links",
     [](const MeasureOptions& options) { return overlap_rows(slow, options); }},
    {"net-overlap-1000", "Communication hidden by asynchronous rounds on 1 Gbit/s links",
     [](const MeasureOptions& options) { return overlap_rows(gigabit, options); }}};

}  // namespace
}  // namespace tacit::bench
