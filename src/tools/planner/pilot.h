// A pilot run trains a task briefly on a few simulated nodes, first with parallel SGD and then with other
// recipes. It estimates how many steps each recipe needs and the constants in the convergence bounds.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "planner/theory.h"
#include "runner/run.h"
#include "simulator/sim.h"

namespace tacit {

// Estimated steps to reach the same loss, as a multiple of parallel SGD's. Infinite if the loss was not
// reached.
struct StepRatio {
  double low = 1, high = 1;
};

struct PilotSettings {
  std::string task;
  int nodes = 16;
  long steps = 200;
  Spec inner;  // inner optimizer of parallel SGD
  long seed = 0;
};

class Pilot {
 public:
  // Trains the parallel SGD baseline.
  Pilot(const PilotSettings& settings, const StopFlag& stop);

  // Estimates the steps that a recipe needs to reach the baseline's halfway and final losses. Gives up after
  // `max_ratio` times the baseline's steps. Returns nullopt if the recipe cannot run on the pilot's nodes.
  // Schedules that depend on timing see the links and the step time of `cluster`.
  [[nodiscard]] std::optional<StepRatio> estimate_steps(Recipe recipe, double max_ratio,
                                                        const SimSettings& cluster) const;
  // Estimates the steps that parallel SGD needs on fewer nodes, with the same data and learning rate. Gives
  // up once they have processed as many batches as the baseline.
  [[nodiscard]] StepRatio estimate_steps_on(int nodes) const;

  [[nodiscard]] const PilotSettings& settings() const { return settings_; }
  [[nodiscard]] const Workload& workload() const { return workload_; }
  // Measures the CPU time of one node's step on this machine.
  [[nodiscard]] double step_s() const;
  // Return the baseline's loss before the first step and after the last.
  [[nodiscard]] double first_loss() const { return losses_.front(); }
  [[nodiscard]] double last_loss() const { return losses_.back(); }
  // Returns the baseline's final parameters.
  [[nodiscard]] ConstVec model() const { return model_; }

 private:
  [[nodiscard]] Recipe baseline() const;
  // Trains a recipe and compares its losses with the baseline's. Throws Error if the recipe cannot run.
  [[nodiscard]] StepRatio compare(const Recipe& recipe, const ShardedTask& shards, const SimSettings& cluster,
                                  double max_ratio) const;

  const PilotSettings settings_;
  const StopFlag& stop_;
  const Workload workload_;
  const long log_every_;
  std::vector<float> model_;
  std::vector<double> losses_;  // running minimum of the baseline's loss, per log record
};

// Gradient statistics: the squared norm of the mean gradient, the variance of batch gradients within a node,
// and the variance of the mean gradient across nodes.
struct ProblemConstants {
  double grad_norm_sq = 0, noise = 0, heterogeneity = 0;
  double smoothness = 0;     // Lipschitz constant, estimated along the gradient direction
  double loss_decrease = 0;  // decrease in loss since the first step

  // Converts to the units of the paper's bounds, in which smoothness times loss decrease is 1.
  [[nodiscard]] theory::Setting to_setting(double nodes, double beta, double period) const;
};

ProblemConstants problem_constants(const Pilot& pilot);

}  // namespace tacit
