// The experiment runner shared by `reproduce` and `compare`.
#pragma once

#include <string>

#include "cli/output.h"
#include "experiments/experiment.h"

namespace tacit::cli {

// Runs a built-in experiment or a user's experiment file. A new output directory is named after `name`.
void run_experiment(const experiments::Experiment& experiment, experiments::ExperimentOptions options,
                    const std::string& name, const OutputFlags& output);

}  // namespace tacit::cli
