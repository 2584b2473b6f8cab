#pragma once

#include "backends/backend.h"

namespace tacit {

// Returns the backends that run all nodes in one process, followed by process_backends().
const Registry<Backend>& backends();

}  // namespace tacit
