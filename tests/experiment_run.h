// Loads and runs an experiment in a test, and evaluates formulas on its results.
#pragma once

#include <gtest/gtest.h>

#include "experiments/experiment.h"

namespace tacit {

class ExperimentRun {
 public:
  // Loads a built-in experiment. Nothing is trained until run().
  ExperimentRun(std::string_view name, study::ExperimentOptions choices)
      : experiment_(load_builtin(name)),
        choices_(std::move(choices)),
        panels_(make_panels(experiment_, choices_)) {}
  ExperimentRun(const ExperimentRun&) = delete;

  ExperimentRun& run() {
    for (study::Panel& panel : panels_) study::run_panel(panel, StopFlag());
    return *this;
  }

  std::deque<study::Panel>& panels() { return panels_; }
  // Returns the panel of the named part, or the first panel if `part` is empty.
  study::Panel& panel(std::string_view part = "") {
    for (study::Panel& candidate : panels_) {
      if (part.empty() || candidate.part.keys.text("name") == part) return candidate;
    }
    ADD_FAILURE() << "no part " << part;
    return panels_.front();
  }
  double evaluate(const std::string& formula, std::string_view part = "") {
    return study::parse_formula(formula)({&panel(part)});
  }

  static study::Experiment load_builtin(std::string_view name) {
    for (const auto& candidate : study::builtin_experiments()) {
      if (candidate.name == name) return candidate.read();
    }
    ADD_FAILURE() << "no experiment " << name;
    return {};
  }

 private:
  study::Experiment experiment_;
  study::ExperimentOptions choices_;
  std::deque<study::Panel> panels_;
};

}  // namespace tacit
