// Builds the HTML report: results, curves, time breakdown and reproduction details.
#pragma once

#include <span>
#include <string>

#include "report/run_group.h"

namespace tacit {

// Returns the curves of loss, consensus distance, period and traffic against time, steps or bytes.
ChartSet make_curves(std::span<const RunGroup> groups);

// The title and HTML body of a report.
struct Report {
  std::string title, body;
};
// A `headline` replaces the report's own comparison of the runs by their time to a loss.
Report make_report(std::span<const RunLog* const> runs, const std::string& headline = "");

// Reads the run directories and writes one report. Throws RuntimeError on failure.
void write_report(const std::vector<std::filesystem::path>& directories, const std::filesystem::path& file,
                  const std::string& headline = "");

}  // namespace tacit
