#include "bench/net/links.h"

#include <algorithm>
#include <cmath>

#include "base/error.h"

namespace tacit::bench {
namespace {

constexpr double payload_fraction = 1448.0 / 1514.0;  // payload fraction of a full Ethernet frame with TCP
constexpr double goodput_tolerance = 0.03;
constexpr double probe_seconds = 0.5;
constexpr int max_probes = 5;
constexpr double cpu_bound_rate = 2.5e8;  // bytes per second
constexpr double unlimited_probe = 1e9;   // bytes
constexpr double burst = 72000;           // token bucket size in bytes; see scripts/inside/link
constexpr double bursts = 50;             // minimum probe size, in bursts

double bytes_per_s(const std::string& rate) {
  if (rate == "none") return 0;
  const std::size_t unit = std::string("kmg").find(rate[rate.find_first_not_of("0123456789.")]);
  return std::stod(rate) / 8 * (unit == std::string::npos ? 1 : std::pow(1000, unit + 1));
}

}  // namespace

EmulatedHosts::EmulatedHosts(int count, const std::vector<std::string>& jobs, const std::string& task)
    : count_(count) {
  std::string command = fmt::format(R"("$SOURCE/scripts/hosts" -n {} -- env TASK='{}')", count, task);
  for (const std::string& name : jobs) {
    jobs_.try_emplace(name, name, count);
    command += fmt::format(" {}='{}'", name, job(name).directory());
  }
  links_.emplace("links", 1, std::vector{command + R"( "$SOURCE/bench/net/start-jobs")"});
  for (const std::string& name : jobs) job(name).attach(*links_);
}

double EmulatedHosts::probe() {
  const double sent =
      rate_ > 0 ? std::max(probe_seconds * rate_, bursts * std::max(burst, rate_ / 1000)) : unlimited_probe;
  return links_->request(fmt::format("goodput {:.0f}", sent)).front().at("bytes_per_s").get<double>();
}

// Above a few Gbit/s the CPU is the bottleneck, so a lower goodput is accepted.
void EmulatedHosts::set_rate(const std::string& rate) {
  links_->request("rate " + rate);
  rate_ = bytes_per_s(rate);
  double deviation = 0;
  for (int tries = 0; tries < max_probes; ++tries) {
    goodput_ = probe();
    deviation = rate_ > 0 ? goodput_ / (payload_fraction * rate_) - 1 : 0;
    if (deviation <= goodput_tolerance && (deviation >= -goodput_tolerance || rate_ > cpu_bound_rate)) return;
  }
  fail("bench: {} links carry {:.4g} bytes/s, {:+.1f}% from the expected goodput", rate, goodput_,
       100 * deviation);
}

double EmulatedHosts::require_traffic(double bytes, const Side& side) {
  const std::vector<double> before = links_->request("bytes").front().at("sent");
  const double seconds = side();
  const std::vector<double> after = links_->request("bytes").front().at("sent");
  for (std::size_t k = 0; k < before.size(); ++k) {
    if (after[k] - before[k] >= bytes) continue;
    fail("bench: host {} sent {:.0f} bytes, expected at least {:.0f}", k + 1, after[k] - before[k], bytes);
  }
  return seconds;
}

}  // namespace tacit::bench
