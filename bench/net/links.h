// Emulated hosts with rate-limited links, running tacit, Gloo and MPI jobs.
#pragma once

#include <map>
#include <optional>

#include "bench/net/job.h"

namespace tacit::bench {

class EmulatedHosts {
 public:
  // `jobs` are the names that start-jobs accepts. `task` is the spec string for training jobs.
  EmulatedHosts(int count, const std::vector<std::string>& jobs, const std::string& task = "");

  // Sets the link rate in tc syntax, or "none" for no limit. Throws Error if a TCP stream does not reach the
  // expected goodput.
  void set_rate(const std::string& rate);
  // Return the link rate (0 if unlimited) and the goodput of one TCP stream, in bytes per second.
  [[nodiscard]] double rate() const { return rate_; }
  [[nodiscard]] double goodput() const { return goodput_; }

  [[nodiscard]] int count() const { return count_; }
  [[nodiscard]] Job& job(const std::string& name) { return jobs_.at(name); }

  // Calls `side` and returns its result. Throws Error unless each host sends at least `bytes` meanwhile.
  double require_traffic(double bytes, const Side& side);

 private:
  double probe();

  int count_;
  double rate_ = 0, goodput_ = 0;
  std::map<std::string, Job> jobs_;
  std::optional<Job> links_;  // start-jobs, which owns all processes
};

}  // namespace tacit::bench
