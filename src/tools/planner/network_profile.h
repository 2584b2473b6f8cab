// Converts network measurements to and from JSON (see docs/results/benchmarks.md), and to an equivalent
// simulated network.
#pragma once

#include <filesystem>
#include <nlohmann/json_fwd.hpp>

#include "planner/network_benchmark.h"
#include "simulator/clock.h"

namespace tacit {

// The backend is given as a spec string.
nlohmann::ordered_json json_of(const NetworkProfile& profile, const std::string& backend);
// Throws Error naming the missing or invalid field. Does not read the notes or the elapsed time.
NetworkProfile read_network_profile(const std::filesystem::path& file);

// Requires at least two nodes. Models links within hosts separately if all hosts have the same number of
// consecutive ranks.
NetworkModel to_network_model(const NetworkProfile& profile);

}  // namespace tacit
