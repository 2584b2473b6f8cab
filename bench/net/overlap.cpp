#include <fmt/format.h>

#include <algorithm>
#include <cmath>


#include "bench/load.h"
#include "bench/net/links.h"

namespace tacit::bench {
namespace {

// A model whose gradient takes longer to compute than its parameters take to send.
struct Scene {
  const char* rate;
  const char* task;
  std::size_t parameters;
};

constexpr Scene gigabit = {"1gbit", "mlp(layers=2, eval_samples=32, hidden=1000",
                           32 * 1000 + 1000 + 1000 * 1000 + 1000 + 1000 * 10 + 10};
constexpr Scene slow = {"200mbit", "mlp(layers=2, eval_samples=32, hidden=440",
                        32 * 440 + 440 + 440 * 440 + 440 + 440 * 10 + 10};
constexpr double computing = 1.4;  // compute time / communication time
constexpr double measured_s = 0.6;
constexpr std::size_t first_batch = 64;
constexpr int looks = 4;
// A larger relative change in compute time during a measurement means that the machine's speed changed.
constexpr double steady = 0.04;

class Overlap {
 public:
  explicit Overlap(const Scene& scene) : scene_(scene), hosts_(2, {"TRAINERS"}, scene.task) {
    hosts_.set_rate(scene.rate);
    const double wanted_s = computing * seconds("exchange", bytes(), 5);
    // Iterate because the compute time is not linear in the batch size.
    for (int look = 0; look < looks; ++look) {
      const double more = wanted_s / seconds("compute", batch_, 5);
      batch_ = std::max<std::size_t>(8, static_cast<std::size_t>(more * static_cast<double>(batch_)));
    }
    steps_ = std::max(5L, std::lround(measured_s / wanted_s));
  }

  // `ratio` is the overlapped fraction of the shorter of compute and communication. `first_s` is a blocking
  // step and `second_s` a step with delay = 1.
  struct Times : PairSample {
    double compute_s = 0, exchange_s = 0;
  };

  Times measure(const Effort& effort) {
    const Load load(Load::Interrupts::ours);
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
    times.background_cores = load.foreign_cores(total.peer_cpu_s);
    times.disturbance = std::max(times.background_cores / effort.foreign_cores, drift / steady);
    times.ratio = (times.compute_s + times.exchange_s - times.second_s) / std::min(times.compute_s, times.exchange_s);
    return times;
  }

  [[nodiscard]] std::size_t batch() const { return batch_; }
  [[nodiscard]] double goodput() const { return hosts_.goodput(); }
  [[nodiscard]] std::size_t bytes() const { return scene_.parameters * sizeof(float); }

 private:
  double seconds(const std::string& operation, std::size_t size, long steps) {
    return hosts_.job("TRAINERS").seconds(operation, size, steps, 1);
  }

  Scene scene_;
  LinkedHosts hosts_;
  std::size_t batch_ = first_batch;
  long steps_ = 5;
};




std::vector<Row> hidden_share(const Scene& scene, const Effort& effort) {
  Overlap overlap(scene);
  Row row;
  row.name = fmt::format("tcp n=2 {} delay=1 overlap", scene.rate);
  row.aim = {Aim::Side::at_least, 0.9};
  (void)overlap.measure(effort);
  std::vector<PairSample> samples;
  std::vector<double> compute, exchange;
  for (int k = 0; k < effort.pairs; ++k) {
    const auto times = least_disturbed([&] { return overlap.measure(effort); }, effort.retries);
    samples.push_back(times);
    compute.push_back(times.compute_s);
    exchange.push_back(times.exchange_s);
  }
  row.verdict = summarize(samples);
  const double compute_s = median(compute), exchange_s = median(exchange);
  row.share = std::max(compute_s, exchange_s) / row.verdict.second_s;
  row.limit = "of the longer of compute and communication";
  row.note = fmt::format(
      "compute {:.4g} ms per step (batch {}), {:.3g} MB sent in {:.4g} ms (single TCP stream: {:.4g} MB/s); a step takes {:.4g} ms with delay = 1 and {:.4g} ms blocking; one core per process",
      1e3 * compute_s, overlap.batch(), 1e-6 * static_cast<double>(overlap.bytes()), 1e3 * exchange_s,
      1e-6 * overlap.goodput(), 1e3 * row.verdict.second_s, 1e3 * row.verdict.first_s);
  return {row};
}



const Registration overlap_benchmarks{
{"net-overlap-200", "Communication hidden by asynchronous rounds on 200 Mbit/s links", [](const Effort& effort) { return hidden_share(slow, effort); }},
{"net-overlap-1000", "Communication hidden by asynchronous rounds on 1 Gbit/s links", [](const Effort& effort) { return hidden_share(gigabit, effort); }}};

}  // namespace
}  // namespace tacit::bench
