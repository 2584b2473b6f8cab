#pragma once

#include "backends/tcp/network/roster.h"

namespace tacit {

// Throws RuntimeError, in terms of the launcher's flags, if a PyTorch script cannot train with the options'
// method.
void check_script_options(const tcp::JobOptions& options);

}  // namespace tacit
