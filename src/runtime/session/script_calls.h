// The calls that a training script makes between steps. Their errors do not end the run, unless noted.
#pragma once

#include <filesystem>

#include "session/external_loop.h"

namespace tacit::script {

// Collective: replaces the parameters and running statistics with their averages.
void average(ExternalLoop& loop);
// Undoes `average` on this rank.
void restore(ExternalLoop& loop);
// Writes this rank's state, including its parameters.
void save(ExternalLoop& loop, const std::filesystem::path& file);
// Collective. Returns whether any rank has loaded another's state; all then reset their own. No rank changes
// its state unless all could read theirs. A later error ends the run.
bool load(ExternalLoop& loop, const std::filesystem::path& file);

// Waits until all ranks exit after the same step without having called `end`. Throws RuntimeError, and fails
// the run, if a rank keeps training or if no rank completes a step for `timeout_s`.
void exit_barrier(ExternalLoop& loop, double timeout_s);

}  // namespace tacit::script
