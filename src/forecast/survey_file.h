// Converts network measurements to and from JSON (see docs/results/benchmarks.md), and to an equivalent simulated network.
#pragma once

#include <filesystem>
#include <nlohmann/json_fwd.hpp>

#include "forecast/survey.h"
#include "world/clock.h"

namespace tacit {

// The backend is given as a spec string.
nlohmann::ordered_json json_of(const Survey& survey, const std::string& world);
// Throws Error naming the missing or invalid field. Does not read the notes or the elapsed time.
Survey read_survey(const std::filesystem::path& file);

// Requires at least two nodes. Models links within hosts separately if all hosts have the same number of
// consecutive ranks.
Fabric fabric_of(const Survey& survey);

}  // namespace tacit
