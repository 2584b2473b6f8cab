// Builds the HTML report: results, curves, time breakdown and reproduction details.
#pragma once

#include <span>
#include <string>

#include "report/page.h"
#include "report/run_group.h"
#include "report/run_log.h"

namespace tacit {

// Returns the curves of loss, consensus distance, period and traffic against time, steps or bytes.
ChartSet make_curves(std::span<const RunGroup> groups);

// Returns the time breakdown per node for each group.
std::string time_section(std::span<const RunGroup> groups);

// Returns one figure per group with the step time of each node, or an empty string without rank stats.
std::string node_section(std::span<const RunGroup> groups);

// Draws a topology and describes its mixing rate. Returns an empty string if the topology cannot be built,
// for example because its file is missing.
std::string graph_figure(const std::string& topology, int nodes);

// Returns the recipes, commands, versions and machines needed to reproduce the runs.
std::string reproduction_section(std::span<const RunGroup> groups);

// The title and HTML body of a report.
struct Report {
  std::string title, body;
};
Report make_report(std::span<const RunLog* const> runs);

// Reads the run directories and writes one report. Throws Error on failure.
void write_report(const std::vector<std::filesystem::path>& directories, const std::filesystem::path& file);

}  // namespace tacit
