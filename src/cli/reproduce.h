// Runs an experiment file, either built in or provided by the user.
#pragma once

#include "study/experiment.h"

namespace tacit::cli {

struct Output {
  std::string name, out;  // if `out` is empty, a new directory is named after `name`
  bool force = false, json = false;
};

void play_experiment(const study::Experiment& experiment, study::Choices choices, const Output& output);

}  // namespace tacit::cli
