#include "bench/net/links.h"

#include <algorithm>
#include <cmath>

#include "base/error.h"

namespace tacit::bench {
namespace {

constexpr double frames = 1448.0 / 1514.0;  // payload fraction of a full Ethernet frame with TCP
constexpr double tolerated = 0.03;
constexpr double probing_s = 0.5;
constexpr int most_probes = 5;
constexpr double limited_by_processor = 2.5e8;  // bytes per second
constexpr double unlimited_probe = 1e9;         // bytes
constexpr double burst = 72000;                 // token bucket size in bytes; see scripts/inside/link
constexpr double bursts = 50;                   // minimum probe size, in bursts

double bytes_per_s(const std::string& rate) {
  if (rate == "none") return 0;
  const std::size_t unit = std::string("kmg").find(rate[rate.find_first_not_of("0123456789.")]);
  return std::stod(rate) / 8 * (unit == std::string::npos ? 1 : std::pow(1000, unit + 1));
}

}  // namespace

LinkedHosts::LinkedHosts(int count, const std::vector<std::string>& jobs, const std::string& task)
    : count_(count), links_("links", 1) {
  std::vector<std::string> words = {TACIT_SOURCE_DIR "/scripts/hosts",
                                    "-n",
                                    std::to_string(count),
                                    "--",
                                    "env",
                                    "LINKS=" + links_.folder(),
                                    "PROGRAMS=" TACIT_BENCH_FOLDER,
                                    "TASK=" + task};
  for (const std::string& name : jobs) {
    jobs_[name] = std::make_unique<Ranks>(name, count);
    words.push_back(name + "=" + jobs_[name]->folder());
  }
  words.emplace_back(TACIT_SOURCE_DIR "/bench/net/start-jobs");
  program_ = std::make_unique<Program>(words, links_.folder() + "/log");
  links_.await(*program_);
  for (const auto& [name, ranks] : jobs_) ranks->await(*program_);
}

double LinkedHosts::probe() {
  const double sent =
      rate_ > 0 ? std::max(probing_s * rate_, bursts * std::max(burst, rate_ / 1000)) : unlimited_probe;
  return links_.ask(fmt::format("goodput {:.0f}", sent)).front().at("bytes_per_s").get<double>();
}

// Above a few Gbit/s the CPU is the bottleneck, so a lower goodput is accepted.
void LinkedHosts::set_rate(const std::string& rate) {
  (void)links_.ask("rate " + rate);
  rate_ = bytes_per_s(rate);
  double off = 0;
  for (int tries = 0; tries < most_probes; ++tries) {
    goodput_ = probe();
    off = rate_ > 0 ? goodput_ / (frames * rate_) - 1 : 0;
    if (off <= tolerated && (off >= -tolerated || rate_ > limited_by_processor)) return;
  }
  fail("bench: {} links carry {:.4g} bytes/s, {:+.1f}% from the expected goodput", rate, goodput_,
       100 * off);
}

std::vector<double> LinkedHosts::sent() {
  return links_.ask("bytes").front().at("sent").get<std::vector<double>>();
}

void LinkedHosts::require_sent(const std::vector<double>& before, double bytes) {
  const auto after = sent();
  for (std::size_t k = 0; k < before.size(); ++k) {
    if (after[k] - before[k] >= bytes) continue;
    fail("bench: host {} sent {:.0f} bytes, expected at least {:.0f}", k + 1, after[k] - before[k], bytes);
  }
}

Side LinkedHosts::counted(const JobSide& side, double bytes) {
  return [this, side, bytes] {
    const auto before = sent();
    const Timing timing = side();
    require_sent(before, bytes * side.rounds());
    return timing;
  };
}

}  // namespace tacit::bench
