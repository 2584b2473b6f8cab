// Predicts the cost of recipes on a network relative to tuned parallel SGD, finds the bandwidths at which
// they are faster, and recommends one, which may be parallel SGD itself.
#pragma once

#include <functional>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "forecast/pilot.h"
#include "forecast/timing.h"
#include "method/timetable.h"

namespace tacit {

// Estimates the steps that a recipe needs, giving up at `max_ratio` times the steps of parallel SGD.
using Judge =
    std::function<std::optional<MoreSteps>(const std::string& name, const Recipe& recipe, double longest)>;

struct Situation {
  Layout layout;
  Cluster cluster;
  long steps = 1000;  // steps that parallel SGD needs to reach the target
  Judge judge = {};   // empty if there is no pilot run
};

// Smallest speedup over parallel SGD that exceeds the error of the prediction.
inline constexpr double worth_it = 1.05;

// A range of link bandwidths in Gbit/s. [0, infinity] contains all bandwidths, and [0, 0] is empty.
struct Speeds {
  double from = 0, to = 0;

  [[nodiscard]] bool none() const { return !(to > 0); }
  // Returns text such as "below 5.3 Gbit/s" or "on any network".
  [[nodiscard]] std::string text() const;
};

struct Estimate {
  std::string name, flags;  // arguments for `tacit run --method`
  Footprint sent;
  // Per step: total time, communication time, and the part of it spent waiting.
  double step_s = 0, talked_s = 0, exposed_s = 0;
  std::optional<MoreSteps> steps;                  // set if the step count was estimated
  // Bandwidths at which the method beats tuned parallel SGD. Unset if it never reached the target loss.
  std::optional<Speeds> pays;

  // Returns the worst-case time to reach the loss of parallel SGD after `baseline_steps`. Assumes equal step
  // counts if there is no estimate.
  [[nodiscard]] double time_s(long of_parallel) const {
    return step_s * static_cast<double>(of_parallel) * (steps ? steps->most : 1);
  }
};

// Returns the bandwidths to evaluate, from 10 Mbit/s to 400 Gbit/s.
const std::vector<double>& speeds();
// Returns a copy of the cluster with a different bandwidth between hosts.
Cluster at_speed(const Cluster& cluster, double gbit_per_s);
double speed_of(const Cluster& cluster);

class Planner {
 public:
  explicit Planner(Situation situation);

  [[nodiscard]] const Situation& situation() const { return situation_; }
  // Returns the baseline: parallel SGD with bf16 gradients, overlapped with the backward pass, at the best
  // bucket size.
  [[nodiscard]] const Estimate& parallel() const { return parallel_; }
  [[nodiscard]] double parallel_s(const Cluster& cluster) const;
  // Returns the baseline's step time in seconds at each of bandwidths().
  [[nodiscard]] const std::vector<double>& parallel_steps() const { return parallel_steps_; }
  // Estimates a method. The step count is estimated only if its steps are faster than the baseline's (or than
  // `rival_s`), and with a rival only for as long as the method could still win.
  [[nodiscard]] Estimate look(const std::string& name, const Method& method,
                              std::optional<double> rival_s = {}) const;
  [[nodiscard]] double step_s(const Method& method, const Cluster& cluster) const;

 private:
  [[nodiscard]] long affordable(const Cluster& cluster, double nodes_times_steps) const;
  // Estimates the traffic and the step time.
  [[nodiscard]] Estimate price(const std::string& name, const Method& method, const Cluster& cluster) const;
  [[nodiscard]] Speeds pays_at(const Estimate& estimate, const Method& method) const;

  const Situation situation_;
  std::vector<Method> tuned_;  // parallel SGD with several bucket sizes
  std::vector<double> parallel_steps_;
  Estimate parallel_;
};

struct Advice {
  std::string recipe, flags;  // "parallel" if no other recipe is faster
  double faster = 1;          // predicted time-to-loss speedup over tuned parallel SGD
  std::string reason;         // one sentence
};

// Picks the fastest method that has a step estimate. Without a step estimator, considers all methods and
// notes this in the reason.
Advice advise(const Planner& planner, std::span<const Estimate> estimates);

// Searches Gossip-PGA and asynchronous averaging for the fastest period and group size. Returns nullopt if
// parallel SGD is faster. Requires a step estimator.
std::optional<Estimate> fit_recipe(const Planner& planner, const Spelled& inner);

}  // namespace tacit
