// Presents the status of a job of sites, as returned by tcp::request_job_status().
#pragma once

#include <nlohmann/json_fwd.hpp>
#include <string>
#include <vector>

#include "report/report.h"
#include "runner/table.h"

namespace tacit {

// Returns one line about the job as a whole.
std::string summarize_job(const nlohmann::ordered_json& status);
// Returns each site's state, speed, traffic and waiting.
Table site_table(const nlohmann::ordered_json& status);

// Returns whether site `from` reports that it cannot dial site `to`. Both are elements of "sites".
bool cannot_dial(const nlohmann::ordered_json& from, const nlohmann::ordered_json& to);
// Returns the name of the site that forwards between two others, or "".
std::string forwarder_between(const nlohmann::ordered_json& one, const nlohmann::ordered_json& other);
// Describes each connection between members that cannot be opened, with its fix.
std::vector<std::string> connection_problems(const nlohmann::ordered_json& status);

Report make_site_report(const nlohmann::ordered_json& status);

}  // namespace tacit
