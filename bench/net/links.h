// Emulated hosts with rate-limited links, running tacit, Gloo and MPI jobs.
#pragma once

#include <map>

#include "bench/net/side.h"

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

  // Wraps `side` so that it fails if a host sends fewer than `bytes` per round.
  Side with_traffic_check(const JobSide& side, double bytes);

  [[nodiscard]] RankPipes& job(const std::string& name) { return *jobs_.at(name); }
  // Returns the bytes that each host has sent so far.
  std::vector<double> sent();
  // Throws Error unless each host has sent at least `bytes` since sent() returned `before`.
  void require_sent(const std::vector<double>& before, double bytes);
  [[nodiscard]] int count() const { return count_; }

 private:
  double probe();

  int count_;
  double rate_ = 0, goodput_ = 0;
  RankPipes links_;
  std::map<std::string, std::unique_ptr<RankPipes>> jobs_;
  std::unique_ptr<Subprocess> program_;
};

}  // namespace tacit::bench
