// Exports run metrics in the Prometheus text format.
#pragma once

#include <functional>
#include <span>
#include <string>
#include <vector>

#include "report/run_log.h"

namespace tacit {

struct Metric {
  struct Sample {
    double value;
    std::string labels = {};       // in addition to `run`; each is preceded by a comma
    std::string_view suffix = {};  // of the metric name
  };
  std::string_view name, type, help;
  std::function<std::vector<Sample>(const RunLog&)> samples;
};
// Returns the metrics in output order. Keep docs/reference/metrics.md in sync.
std::span<const Metric> metrics();

std::string prometheus_text(std::span<const RunLog* const> runs);

}  // namespace tacit
