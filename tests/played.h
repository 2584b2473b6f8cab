// Loads and runs an experiment in a test, and evaluates formulas on its results.
#pragma once

#include <gtest/gtest.h>

#include "study/experiment.h"

namespace tacit {

class Played {
 public:
  // Loads a built-in experiment. Nothing is trained until run().
  Played(std::string_view name, study::Choices choices)
      : experiment_(named(name)), choices_(std::move(choices)), panels_(panels_of(experiment_, choices_)) {}
  Played(const Played&) = delete;

  Played& play() {
    for (study::Panel& panel : panels_) study::play(panel, StopFlag());
    return *this;
  }

  std::deque<study::Panel>& panels() { return panels_; }
  // Returns the panel of the named part, or the first panel if `part` is empty.
  study::Panel& panel(std::string_view part = "") {
    for (study::Panel& one : panels_) {
      if (part.empty() || one.part.keys.text("name") == part) return one;
    }
    ADD_FAILURE() << "no part " << part;
    return panels_.front();
  }
  double number(const std::string& formula, std::string_view part = "") {
    return study::parse_formula(formula)({&panel(part)});
  }

  static study::Experiment named(std::string_view name) {
    for (const auto& one : study::travelling_experiments()) {
      if (one.name == name) return one.read();
    }
    ADD_FAILURE() << "no experiment " << name;
    return {};
  }

 private:
  study::Experiment experiment_;
  study::Choices choices_;
  std::deque<study::Panel> panels_;
};

}  // namespace tacit
