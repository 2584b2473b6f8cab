// Output of --dry-run.
#pragma once

#include <nlohmann/json_fwd.hpp>

#include "runner/run.h"

namespace tacit::cli {

nlohmann::ordered_json dry_run_json(const Workload& workload, const Run& run);
void print_dry_run(const Workload& workload, const Run& run, bool as_json);

}  // namespace tacit::cli
