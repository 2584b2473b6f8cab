// The baseline that does not communicate: one node that trains on the data of a whole cluster.
#pragma once

#include <string_view>

#include "runner/run.h"

namespace tacit {

// The baseline's name in lists of methods and in run logs.
constexpr std::string_view one_worker = "one-worker";

// Returns a workload with `nodes` nodes of `cluster` and the data of all its nodes. It is valid until
// `cluster` is reseeded or destroyed. Throws RuntimeError unless the backend is sim or threads.
Workload redistribute(const Workload& cluster, int nodes, long seed);

}  // namespace tacit
