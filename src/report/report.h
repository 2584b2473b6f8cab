// Builds the HTML report: results, curves, time breakdown and reproduction details.
#pragma once

#include <span>
#include <string>

#include "report/entry.h"
#include "report/page.h"
#include "report/record.h"

namespace tacit {

// Returns the curves of loss, consensus distance, period and traffic against time, steps or bytes.
Sheet curves_of(std::span<const Entry> entries);

// Returns the time breakdown per node for each group.
std::string time_section(std::span<const Entry> entries);

// Returns one figure per group with the step time of each node, or an empty string without rank stats.
std::string node_section(std::span<const Entry> entries);

// Draws a topology and describes its mixing rate. Returns an empty string if the topology cannot be built,
// for example because its file is missing.
std::string graph_figure(const std::string& topology, int nodes);

// Returns the recipes, commands, versions and machines needed to reproduce the runs.
std::string again_section(std::span<const Entry> entries);

// The title and HTML body of a report.
struct Report {
  std::string title, body;
};
Report report_on(std::span<const Record* const> runs);

// Reads the run directories and writes one report. Throws Error on failure.
void write_report(const std::vector<std::filesystem::path>& folders, const std::filesystem::path& file);

}  // namespace tacit
