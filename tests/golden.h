// Loads expected values computed by the independent reference implementations.
#pragma once

#include <fstream>
#include <nlohmann/json.hpp>
#include <string>

#include "paths.h"

namespace tacit {

// Returns by value, because a reference into the parsed file would dangle in a range-for.
inline nlohmann::json golden(const std::string& file, const std::string& section) {
  std::ifstream stream(test::source_path("/tests/golden/" + file));
  return nlohmann::json::parse(stream).at(section);
}

}  // namespace tacit
