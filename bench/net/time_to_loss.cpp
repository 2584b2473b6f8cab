// Time to a target loss for two methods on slow links, both measured and simulated.
#include <fmt/format.h>

#include <algorithm>
#include <filesystem>
#include <fstream>

#include "base/error.h"
#include "bench/benchmark.h"
#include "bench/net/job.h"
#include "report/chart.h"
#include "runner/write_file.h"

namespace tacit::bench {
namespace {

using nlohmann::json;

constexpr const char* hosts = "4";
constexpr const char* rate = "200mbit";
constexpr const char* task = "mlp(hidden=200, layers=2)";
constexpr const char* target_loss = "loss=0.12";
constexpr const char *baseline_method = "parallel", *tested_method = "gossip-pga";
constexpr int pairs = 5;

// One training run to the target loss.
struct TrainingRun {
  double reached_s = 0;
  double compute_s = 0;  // per step
  Series curve;          // loss against time
};

class Testbed {
 public:
  // Measures the links.
  Testbed() {
    on_hosts(R"(bench net --topology one_peer --sizes 4..4M --json "$DIR/net.json")");
    const json edges = read("net.json").at("edges");
    for (const json& edge : edges) {
      latency_s_ += edge.at("latency_s").get<double>() / static_cast<double>(edges.size());
      bytes_per_s_ += edge.at("bandwidth_bytes_per_s").get<double>() / static_cast<double>(edges.size());
    }
  }

  [[nodiscard]] std::string links() const {
    return fmt::format("{:.0f} us and {:.0f} Mbit/s", 1e6 * latency_s_, 8e-6 * bytes_per_s_);
  }

  TrainingRun measured(const std::string& method) {
    on_hosts(compare_args(method, "tcp"));
    check_traffic(1e6 * summary().at("mb_sent").get<double>());
    return read_run(method);
  }

  // Simulates a run with the measured links and compute time.
  TrainingRun simulated(const std::string& method, double compute_s) {
    const std::string backend = fmt::format("sim(nodes={}, latency_us={}, gbit_per_s={}, step_ms={})", hosts,
                                            1e6 * latency_s_, 8e-9 * bytes_per_s_, 1e3 * compute_s);
    run(R"("$PROGRAMS/../tacit" )" + compare_args(method, backend));
    return read_run(method);
  }

 private:
  [[nodiscard]] std::string at(const std::string& name) const { return directory_.path() + "/" + name; }
  [[nodiscard]] json read(const std::string& name) const { return json::parse(std::ifstream(at(name))); }
  [[nodiscard]] json summary() const { return read("out/summary.json").at("methods").at(0); }

  static std::string compare_args(const std::string& method, const std::string& backend) {
    return fmt::format(R"(compare {} --task '{}' --backend '{}' --until {} --log-every 10 --steps 2000 )"
                       R"(--out "$DIR/out" --force)",
                       method, task, backend, target_loss);
  }

  void run(const std::string& command) const {
    std::filesystem::remove(at("log"));  // Subprocess appends to the log
    Subprocess program(command, directory_.path());
    if (!program.wait()) fail("{}: {}", command, program.log_tail());
  }

  // Runs tacit on the hosts and records each link's byte counter before and after.
  void on_hosts(const std::string& args) const {
    run(fmt::format(R"("$SOURCE/scripts/hosts" -n {} --rate {} -- )"
                    R"(sh -c 'link bytes >"$DIR/before" && "$@" && link bytes >"$DIR/after"' sh )"
                    R"("$PROGRAMS/../tacit" launch -H host1,host2,host3,host4 -- tacit {})",
                    hosts, rate, args));
  }

  // Fails if the traffic bypassed the rate-limited links.
  void check_traffic(double bytes) const {
    std::ifstream before(at("before")), after(at("after"));
    int host = 0;
    for (double first = 0, last = 0, received = 0; before >> host >> first >> received;) {
      after >> host >> last >> received;
      if (last - first >= bytes) continue;
      fail("bench: host {} sent {:.0f} bytes, expected at least {:.0f}", host, last - first, bytes);
    }
  }

  [[nodiscard]] TrainingRun read_run(const std::string& method) const {
    const json found = summary();
    if (!found.contains("reached_s")) fail("bench: {} did not reach {}", method, target_loss);
    const json& last = found.at("last");
    const double waited_s = last.at("comm/exposed_seconds");
    TrainingRun result;
    result.reached_s = found.at("reached_s");
    result.compute_s = (last.at("time_s").get<double>() - waited_s) / last.at("step").get<double>();
    std::ifstream rows(at("out/" + method + "/run.jsonl"));
    for (std::string line; std::getline(rows, line);) {
      const json row = json::parse(line);
      if (row.at("type") != "metrics" || !row.contains("val/loss")) continue;
      result.curve.x.push_back(row.at("time_s"));
      result.curve.y.push_back(row.at("val/loss"));
    }
    return result;
  }

  TempDirectory directory_;
  double latency_s_ = 0, bytes_per_s_ = 0;
};

struct MethodRuns {
  std::string name;
  std::vector<TrainingRun> measured;
  TrainingRun simulated;

  // Returns the measured run with the median time.
  [[nodiscard]] const TrainingRun& median_run() {
    const auto middle = measured.begin() + static_cast<std::ptrdiff_t>(measured.size() / 2);
    std::nth_element(measured.begin(), middle, measured.end(),
                     [](const TrainingRun& a, const TrainingRun& b) { return a.reached_s < b.reached_s; });
    return *middle;
  }
};

void write_chart(std::vector<MethodRuns>& methods) {
  Chart chart{fmt::format("{} hosts with {} links", hosts, rate),
              "time (s)",
              "loss of the averaged model",
              true,
              {{"measured", {}}, {"simulated with the measured links", {}}}};
  for (MethodRuns& entry : methods) {
    chart.panels[0].series.push_back({entry.name, entry.median_run().curve.x, entry.median_run().curve.y});
    chart.panels[1].series.push_back({entry.name, entry.simulated.curve.x, entry.simulated.curve.y});
  }
  write_file(TACIT_BENCH_FOLDER "/time-to-loss.svg", svg(chart));
}

std::vector<Row> net_time_to_loss(const MeasureOptions& base_options) {
  Testbed testbed;
  std::vector<MethodRuns> methods = {{baseline_method, {}, {}}, {tested_method, {}, {}}};
  const auto side = [&](MethodRuns& entry) {
    return [&] { return entry.measured.emplace_back(testbed.measured(entry.name)).reached_s; };
  };
  MeasureOptions options = base_options;
  options.pairs = std::min(pairs, base_options.pairs);
  options.warmups = 0;
  options.network = true;
  Row row{fmt::format("tcp n={} {} to {}", hosts, rate, target_loss), {.at_least = 1}};
  row.stats = measure_pairs(side(methods[0]), side(methods[1]), options);
  const double seconds[] = {row.stats.first_s, row.stats.second_s};
  for (std::size_t k = 0; k < methods.size(); ++k) {
    MethodRuns& entry = methods[k];
    entry.simulated = testbed.simulated(entry.name, entry.median_run().compute_s);
    row.note += fmt::format("{} {:.2f} s, simulated {:.2f} s ({:+.1f} %); ", entry.name, seconds[k],
                            entry.simulated.reached_s, 100 * (entry.simulated.reached_s / seconds[k] - 1));
  }
  row.note += fmt::format("links: {}; plot: time-to-loss.svg in the build directory", testbed.links());
  write_chart(methods);
  return {row};
}

const Registration time_to_loss_benchmark{{"net-time-to-loss",
                                           "Gossip-PGA vs. parallel SGD to a target loss on 200 Mbit/s links",
                                           net_time_to_loss}};

}  // namespace
}  // namespace tacit::bench
