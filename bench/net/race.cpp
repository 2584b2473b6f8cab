// Time to a target loss for two methods on slow links, both measured and simulated.
#include <fmt/format.h>
#include <sys/resource.h>

#include <algorithm>
#include <fstream>

#include "base/error.h"
#include "bench/comparison.h"
#include "bench/net/job.h"
#include "report/chart.h"
#include "session/draft.h"

namespace tacit::bench {
namespace {

using nlohmann::json;

constexpr const char* hosts = "4";
constexpr const char* rate = "200mbit";
constexpr const char* task = "mlp(hidden=200, layers=2)";
constexpr const char* goal = "loss=0.12";
constexpr const char *peer = "parallel", *ours = "gossip-pga";
constexpr const char* tacit = TACIT_BENCH_FOLDER "/../tacit";
constexpr int pairs = 5;

using Words = std::vector<std::string>;

// One training run to the target loss.
struct Way {
  double reached_s = 0;
  double computing_s = 0;  // per step
  Series curve;            // loss against time
};

// Returns the CPU time of all terminated child processes.
double ended_cpu_s() {
  rusage used{};
  getrusage(RUSAGE_CHILDREN, &used);
  return static_cast<double>(used.ru_utime.tv_sec + used.ru_stime.tv_sec) +
         1e-6 * static_cast<double>(used.ru_utime.tv_usec + used.ru_stime.tv_usec);
}

class Course {
 public:
  // Measures the links.
  Course() {
    on_hosts({"bench", "net", "--topology", "one_peer", "--sizes", "4..4M", "--json", at("net.json")});
    const json edges = read("net.json").at("edges");
    for (const json& edge : edges) {
      latency_s_ += edge.at("latency_s").get<double>() / static_cast<double>(edges.size());
      bytes_per_s_ += edge.at("bandwidth_bytes_per_s").get<double>() / static_cast<double>(edges.size());
    }
  }

  [[nodiscard]] std::string links() const {
    return fmt::format("{:.0f} us and {:.0f} Mbit/s", 1e6 * latency_s_, 8e-6 * bytes_per_s_);
  }

  Way measured(const std::string& method) {
    on_hosts(race(method, "tcp"));
    must_have_crossed(1e6 * summary().at("mb_sent").get<double>());
    return way(method);
  }

  // Simulates a run with the measured links and compute time.
  Way modelled(const std::string& method, double computing_s) {
    Words words = race(method, fmt::format("sim(nodes={}, latency_us={}, gbit_per_s={}, step_ms={})", hosts,
                                           1e6 * latency_s_, 8e-9 * bytes_per_s_, 1e3 * computing_s));
    words.insert(words.begin(), tacit);
    run(words);
    return way(method);
  }

 private:
  [[nodiscard]] std::string at(const std::string& name) const { return folder_.path() / name; }
  [[nodiscard]] json read(const std::string& name) const { return json::parse(std::ifstream(at(name))); }
  [[nodiscard]] json summary() const { return read("out/summary.json").at("methods").at(0); }

  [[nodiscard]] Words race(const std::string& method, const std::string& world) const {
    return {"compare",  method, "--task",  task,   "--backend", world,     "--until", goal,
            "--log-every", "10",   "--steps", "2000", "--out",   at("out"), "--force"};
  }

  void run(const Words& words) const {
    Program program(words, at("log"));
    if (program.wait() != 0) fail("{}: {}", words.front(), program.last_words());
  }

  // Runs tacit on the hosts and records each link's byte counter before and after.
  void on_hosts(const Words& words) const {
    Words all = {TACIT_SOURCE_DIR "/scripts/hosts",
                 "-n",
                 hosts,
                 "--rate",
                 rate,
                 "--",
                 "sh",
                 "-c",
                 R"(link bytes >"$0/before" && "$@" && link bytes >"$0/after")",
                 folder_.path(),
                 tacit,
                 "launch",
                 "-H",
                 "host1,host2,host3,host4",
                 "--",
                 "tacit"};
    all.insert(all.end(), words.begin(), words.end());
    run(all);
  }

  // Fails if the traffic bypassed the rate-limited links.
  void must_have_crossed(double bytes) const {
    std::ifstream before(at("before")), after(at("after"));
    int host = 0;
    for (double first = 0, last = 0, heard = 0; before >> host >> first >> heard;) {
      after >> host >> last >> heard;
      if (last - first >= bytes) continue;
      fail("bench: host {} sent {:.0f} bytes, expected at least {:.0f}", host, last - first, bytes);
    }
  }

  [[nodiscard]] Way way(const std::string& method) const {
    const json found = summary();
    if (!found.contains("reached_s")) fail("bench: {} did not reach {}", method, goal);
    const json& last = found.at("last");
    const double waited_s = last.at("comm/exposed_seconds");
    Way way;
    way.reached_s = found.at("reached_s");
    way.computing_s = (last.at("time_s").get<double>() - waited_s) / last.at("step").get<double>();
    std::ifstream rows(at("out/" + method + "/run.jsonl"));
    for (std::string line; std::getline(rows, line);) {
      const json row = json::parse(line);
      if (row.at("type") != "metrics" || !row.contains("val/loss")) continue;
      way.curve.x.push_back(row.at("time_s"));
      way.curve.y.push_back(row.at("val/loss"));
    }
    return way;
  }

  WorkFolder folder_;
  double latency_s_ = 0, bytes_per_s_ = 0;
};

struct Racer {
  std::string name;
  std::vector<Way> measured;
  Way modelled;

  // Returns the measured run with the median time.
  [[nodiscard]] const Way& usual() {
    const auto middle = measured.begin() + static_cast<std::ptrdiff_t>(measured.size() / 2);
    std::nth_element(measured.begin(), middle, measured.end(),
                     [](const Way& a, const Way& b) { return a.reached_s < b.reached_s; });
    return *middle;
  }
};

void draw(std::vector<Racer>& racers) {
  Chart chart{fmt::format("{} hosts with {} links", hosts, rate),
              "time (s)",
              "loss of the averaged model",
              true,
              {{"measured", {}}, {"simulated with the measured links", {}}}};
  for (Racer& one : racers) {
    chart.panels[0].series.push_back({one.name, one.usual().curve.x, one.usual().curve.y});
    chart.panels[1].series.push_back({one.name, one.modelled.curve.x, one.modelled.curve.y});
  }
  write_file(TACIT_BENCH_FOLDER "/time-to-loss.svg", svg(chart));
}


std::vector<Row> net_race(const Effort& given) {
  Course course;
  std::vector<Racer> racers = {{peer, {}, {}}, {ours, {}, {}}};
  const auto side = [&](Racer& one) {
    return [&] {
      const double before_s = ended_cpu_s();
      one.measured.push_back(course.measured(one.name));
      return Timing{one.measured.back().reached_s, ended_cpu_s() - before_s};
    };
  };
  Effort effort = given;
  effort.pairs = std::min(pairs, given.pairs);
  effort.warm_ups = 0;
  effort.network = true;
  Row row;
  row.name = fmt::format("tcp n={} {} to {}", hosts, rate, goal);
  row.aim = {Aim::Side::at_least, 1};
  row.verdict = duel(side(racers[0]), side(racers[1]), effort);
  const double seconds[] = {row.verdict.first_s, row.verdict.second_s};
  for (std::size_t k = 0; k < racers.size(); ++k) {
    Racer& one = racers[k];
    one.modelled = course.modelled(one.name, one.usual().computing_s);
    row.note += fmt::format("{} {:.2f} s, simulated {:.2f} s ({:+.1f} %); ", one.name, seconds[k],
                            one.modelled.reached_s, 100 * (one.modelled.reached_s / seconds[k] - 1));
  }
  row.note += fmt::format("links: {}; plot: time-to-loss.svg in the build directory", course.links());
  draw(racers);
  return {row};
}

const Registration time_to_loss_benchmark{{"net-time-to-loss", "Gossip-PGA vs. parallel SGD to a target loss on 200 Mbit/s links", net_race}};

}  // namespace
}  // namespace tacit::bench
