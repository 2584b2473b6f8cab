// Exports run metrics in the Prometheus text format.
#pragma once

#include <span>
#include <string>

#include "report/run_log.h"

namespace tacit {

struct Metric {
  std::string_view name, type, help;
};
// Returns the metrics in output order. Keep docs/reference/metrics.md in sync.
std::span<const Metric> metrics();

std::string prometheus_text(std::span<const RunLog* const> runs);

}  // namespace tacit
