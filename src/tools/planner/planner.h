// Predicts the cost of recipes on a network relative to tuned parallel SGD, finds the bandwidths at which
// they are faster, and recommends one, which may be parallel SGD itself, or one machine.
#pragma once

#include <optional>
#include <span>
#include <string>
#include <vector>

#include "planner/timing.h"
#include "simulator/communication_plan.h"

namespace tacit {

struct Scenario {
  Layout layout;
  Cluster cluster;
  long steps = 1000;  // steps that parallel SGD needs to reach the target
};

// Smallest speedup over parallel SGD that exceeds the error of the prediction.
inline constexpr double min_useful_speedup = 1.05;

// A range of link bandwidths in Gbit/s. [0, infinity] contains all bandwidths, and [0, 0] is empty.
struct BandwidthRange {
  double from = 0, to = 0;

  [[nodiscard]] bool empty() const { return !(to > 0); }
  // Returns text such as "below 5.3 Gbit/s" or "on any network".
  [[nodiscard]] std::string text() const;
};

struct Estimate {
  std::string name, arguments;  // a recipe, and what its spec has in parentheses
  int nodes = 1;
  Footprint traffic;
  // Per step: total time, communication time, the part of it spent waiting, and the time in codecs.
  double step_s = 0, comm_s = 0, exposed_s = 0, codec_s = 0;
  // The steps relative to parallel SGD's, if they are known. Otherwise `traffic` has StepModel's prediction.
  std::optional<double> known_step_ratio;
  BandwidthRange faster_range;  // at which the method beats tuned parallel SGD

  // Returns the time to reach the loss of parallel SGD after `baseline_steps`.
  [[nodiscard]] double time_s(long baseline_steps) const {
    return step_s * static_cast<double>(baseline_steps) * known_step_ratio.value_or(traffic.step_ratio);
  }
};

// Returns the bandwidths to evaluate, from 10 Mbit/s to 400 Gbit/s.
const std::vector<double>& bandwidths();
// Returns a copy of the cluster with a different bandwidth between hosts.
Cluster with_bandwidth(Cluster cluster, double gbit_per_s);
double bandwidth_of(const Cluster& cluster);

class Planner {
 public:
  explicit Planner(Scenario scenario);

  [[nodiscard]] const Scenario& scenario() const { return scenario_; }
  // Returns the baseline: parallel SGD that overlaps with the backward pass, at the best precision and bucket
  // size.
  [[nodiscard]] const Estimate& parallel() const { return parallel_; }
  // Returns parallel SGD on one host. With gradient accumulation it can repeat the cluster's updates, which
  // bounds its steps from above.
  [[nodiscard]] const Estimate& one_machine() const { return one_machine_; }
  [[nodiscard]] double parallel_s(const Cluster& cluster) const;
  // Returns the baseline's step time in seconds at each of bandwidths().
  [[nodiscard]] const std::vector<double>& parallel_steps() const { return parallel_steps_; }
  [[nodiscard]] Estimate evaluate(const std::string& name, const MethodConfig& method) const;
  [[nodiscard]] double step_s(const MethodConfig& method, const Cluster& cluster) const;
  // Returns Estimate::time_s(1) for another bandwidth.
  [[nodiscard]] double progress_s(const Estimate& estimate, const MethodConfig& method,
                                  double gbit_per_s) const;

 private:
  [[nodiscard]] long steps_within_budget(const Cluster& cluster, double nodes_times_steps) const;
  // Estimates the traffic and the step time.
  [[nodiscard]] Estimate estimate_cost(const std::string& name, const MethodConfig& method,
                                       const Cluster& cluster) const;
  [[nodiscard]] Estimate estimate_parallel(const std::string& name, const Cluster& cluster) const;
  [[nodiscard]] BandwidthRange find_faster_range(const Estimate& estimate, const MethodConfig& method) const;

  const Scenario scenario_;
  std::vector<MethodConfig> tuned_;  // parallel SGD with several precisions and bucket sizes
  std::vector<double> parallel_steps_;
  Estimate parallel_, one_machine_;
};

struct Recommendation {
  std::string recipe, arguments;  // "parallel" if no other recipe is faster
  double speedup = 1;             // predicted time-to-loss speedup over tuned parallel SGD
  std::string reason;             // one sentence
  bool one_machine = false;       // the recipe should run on one host instead of the cluster
};

// Picks the fastest method, or one machine unless that method is faster by `min_useful_speedup`.
Recommendation recommend(const Planner& planner, std::span<const Estimate> estimates);

}  // namespace tacit
