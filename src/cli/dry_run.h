// What --dry-run prints.
#pragma once

#include <nlohmann/json_fwd.hpp>

#include "runner/run.h"

namespace tacit::cli {

nlohmann::ordered_json plan_json(const Workload& workload, const Run& run);
void print_plan(const Workload& workload, const Run& run, bool as_json);

}  // namespace tacit::cli
