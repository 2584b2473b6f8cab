// A trial run: parallel SGD on a few modelled nodes, and beside it other recipes. It tells how many steps
// they need on a task, and what theory wants to know of that.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "forecast/theory.h"
#include "runner/run.h"

namespace tacit {

// Times as many steps as parallel SGD needs to the same loss; an estimate. Infinite: it did not come there.
struct MoreSteps {
  double least = 1, most = 1;
};

struct PilotSettings {
  std::string task;
  int nodes = 16;
  long steps = 200;
  Spelled inner;  // of parallel SGD
  long seed = 0;
};

class Pilot {
 public:
  // Trains by parallel SGD.
  Pilot(const PilotSettings& settings, const StopFlag& stop);

  // How long until a recipe is where parallel SGD was halfway, and at the end. Gives up after so many times
  // as many steps. Nothing where it cannot be had on the pilot's nodes.
  [[nodiscard]] std::optional<MoreSteps> of(const std::string& name, const Recipe& recipe,
                                            double longest) const;

  [[nodiscard]] const PilotSettings& settings() const { return settings_; }
  [[nodiscard]] const Workload& workload() const { return workload_; }
  // Processor time of a node's step on this machine, measured when it is asked for.
  [[nodiscard]] double step_s() const;
  // Of parallel SGD, before its first step and after the last.
  [[nodiscard]] double first_loss() const { return losses_.front(); }
  [[nodiscard]] double last_loss() const { return losses_.back(); }
  // The model that it came to.
  [[nodiscard]] ConstVec model() const { return model_; }

 private:
  const PilotSettings settings_;
  const StopFlag& stop_;
  const Workload workload_;
  const long sample_;
  std::vector<float> model_;
  std::vector<double> losses_;  // of parallel SGD at every sample, each the least so far
};

// Of gradients: the squared length of their mean; the variance of a node's batches around its own mean; that
// of the nodes' means around the mean of all.
struct ProblemConstants {
  double slope = 0, noise = 0, unlike = 0;
  double smoothness = 0;  // change of the mean gradient over the way that it points to
  double fell = 0;        // the loss, since the first step

  // In the units of the paper's bounds, where smoothness times what is to be learnt is one.
  [[nodiscard]] theory::Case on(double nodes, double beta, double period) const;
};

ProblemConstants problem_constants(const Pilot& pilot);

}  // namespace tacit
