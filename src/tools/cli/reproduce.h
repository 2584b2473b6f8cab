// Runs an experiment file, either built in or provided by the user.
#pragma once

#include "experiments/experiment.h"

namespace tacit::cli {

struct OutputOptions {
  std::string name, out;  // if `out` is empty, a new directory is named after `name`
  bool force = false, json = false;
};

void run_experiment(const study::Experiment& experiment, study::ExperimentOptions options,
                    const OutputOptions& output);

}  // namespace tacit::cli
