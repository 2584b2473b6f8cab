#include "session/log_record.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <numeric>
#include <type_traits>
#include <utility>

namespace tacit {
namespace {

template <auto member>
constexpr MetricField field(std::string_view name, std::string_view unit, std::string_view help) {
  using Number = std::remove_reference_t<decltype(std::declval<LogRecord&>().*member)>;
  return {name,
          unit,
          help,
          [](const LogRecord& record) { return static_cast<double>(record.*member); },
          [](LogRecord& record, double value) { record.*member = static_cast<Number>(value); },
          std::is_integral_v<Number>};
}

}  // namespace

std::span<const MetricField> metric_fields() {
  static constexpr MetricField table[] = {
      field<&LogRecord::step>("step", "steps", "Local steps taken so far"),
      field<&LogRecord::epoch>("epoch", "epochs", "Passes over the data, if the task has epochs"),
      field<&LogRecord::lr>("lr", "", "Learning rate of the inner optimizer"),
      field<&LogRecord::time_s>("time_s", "seconds",
                                "Elapsed time on the slowest node (simulated time with the sim backend)"),
      field<&LogRecord::train_loss>("train/loss", "",
                                    "Mean batch loss over all nodes since the previous record"),
      field<&LogRecord::loss>("val/loss", "", "Loss of the averaged model on the evaluation set"),
      field<&LogRecord::accuracy>("val/accuracy", "fraction",
                                  "Accuracy of the averaged model on the evaluation set"),
      field<&LogRecord::error>("val/mse", "",
                               "Mean squared distance of the nodes from the exact optimum, if it is known"),
      field<&LogRecord::error_stddev>("val/mse_sd", "",
                                      "Standard deviation of val/mse over the task's repetitions"),
      field<&LogRecord::bytes>("comm/bytes", "bytes", "Bytes sent so far, mean over nodes"),
      field<&LogRecord::messages>("comm/messages", "messages", "Messages sent so far, mean over nodes"),
      field<&LogRecord::wait_s>("comm/exposed_seconds", "seconds",
                                "Time spent waiting for messages so far, mean over nodes"),
      field<&LogRecord::compute_s>("perf/compute_seconds", "seconds",
                                   "Time spent computing gradients so far, mean over nodes"),
      field<&LogRecord::mixing_s>("perf/mixing_seconds", "seconds",
                                  "Time spent in the optimizer, codecs and mixing so far, mean over nodes"),
      field<&LogRecord::samples_per_s>("perf/samples_per_sec", "samples/s",
                                       "Throughput of all nodes since the previous record (tokens for text)"),
      field<&LogRecord::period>("comm/period", "steps",
                                "Current interval between global averages; 0 if none is scheduled"),
      field<&LogRecord::averages>("comm/averages", "averages", "Global averages so far"),
      field<&LogRecord::consensus>("comm/consensus_distance", "",
                                   "Mean squared distance of the nodes from the averaged model"),
      field<&LogRecord::dropped>("train/dropped", "updates",
                                 "Non-finite updates dropped so far, total over nodes"),
  };
  return table;
}

std::string describe(const MembershipChange& change) {
  const auto ranks = [](const std::vector<int>& all, const char* verb) {
    if (all.empty()) return std::string();
    return fmt::format("rank{} {} {}, ", all.size() == 1 ? "" : "s", fmt::join(all, ", "), verb);
  };
  if (!change.reason.empty())
    return fmt::format("step {}: {}; continuing with {}", change.step, change.reason, change.members.size());
  return fmt::format("step {}: {}{}continuing with {}", change.step, ranks(change.lost, "left"),
                     ranks(change.joined, "joined"), change.members.size());
}

void RankStats::add(const RankStats& next) {
  step = next.step;
  total_step_s += next.total_step_s;
  for (std::size_t k = 0; k < step_histogram.size(); ++k) step_histogram[k] += next.step_histogram[k];
  nodes.resize(std::max(nodes.size(), next.nodes.size()));
  for (std::size_t k = 0; k < next.nodes.size(); ++k) {
    nodes[k].compute_s += next.nodes[k].compute_s;
    nodes[k].mixing_s += next.nodes[k].mixing_s;
    nodes[k].wait_s += next.nodes[k].wait_s;
    for (std::size_t p = 0; p < traffic_kinds; ++p) nodes[k].bytes[p] += next.nodes[k].bytes[p];
  }
}

double RankStats::num_steps() const {
  return std::accumulate(step_histogram.begin(), step_histogram.end(), 0.0);
}

}  // namespace tacit
