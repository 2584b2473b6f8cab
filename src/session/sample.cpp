#include "session/sample.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <cmath>
#include <numeric>
#include <type_traits>
#include <utility>

namespace tacit {
namespace {

template <auto member>
constexpr Field field(std::string_view name, std::string_view unit, std::string_view help) {
  using Number = std::remove_reference_t<decltype(std::declval<Sample&>().*member)>;
  return {name,
          unit,
          help,
          [](const Sample& sample) { return static_cast<double>(sample.*member); },
          [](Sample& sample, double value) { sample.*member = static_cast<Number>(value); },
          std::is_integral_v<Number>};
}

}  // namespace

std::span<const Field> fields() {
  static constexpr Field table[] = {
      field<&Sample::step>("step", "steps", "Local steps taken so far"),
      field<&Sample::epoch>("epoch", "epochs", "Passes over the data, if the task has epochs"),
      field<&Sample::rate>("lr", "", "Learning rate of the inner optimizer"),
      field<&Sample::time_s>("time_s", "seconds",
                             "Elapsed time on the slowest node (simulated time with the sim backend)"),
      field<&Sample::train_loss>("train/loss", "", "Mean batch loss over all nodes since the previous record"),
      field<&Sample::loss>("val/loss", "", "Loss of the averaged model on the evaluation set"),
      field<&Sample::accuracy>("val/accuracy", "fraction",
                               "Accuracy of the averaged model on the evaluation set"),
      field<&Sample::error>("val/mse", "",
                            "Mean squared distance of the nodes from the exact optimum, if it is known"),
      field<&Sample::error_deviation>("val/mse_sd", "",
                                      "Standard deviation of val/mse over the task's repetitions"),
      field<&Sample::bytes>("comm/bytes", "bytes", "Bytes sent so far, mean over nodes"),
      field<&Sample::messages>("comm/messages", "messages", "Messages sent so far, mean over nodes"),
      field<&Sample::waited_s>("comm/exposed_seconds", "seconds",
                               "Time spent waiting for messages so far, mean over nodes"),
      field<&Sample::computed_s>("perf/compute_seconds", "seconds",
                                 "Time spent computing gradients so far, mean over nodes"),
      field<&Sample::mixed_s>("perf/mixing_seconds", "seconds",
                              "Time spent in the optimizer, codecs and mixing so far, mean over nodes"),
      field<&Sample::samples_per_s>("perf/samples_per_sec", "samples/s",
                                    "Throughput of all nodes since the previous record (tokens for text)"),
      field<&Sample::period>("comm/period", "steps", "Current interval between global averages; 0 if none is scheduled"),
      field<&Sample::averages>("comm/averages", "averages", "Global averages so far"),
      field<&Sample::consensus>("comm/consensus_distance", "",
                                "Mean squared distance of the nodes from the averaged model"),
      field<&Sample::dropped>("train/dropped", "updates",
                              "Non-finite updates dropped so far, total over nodes"),
  };
  return table;
}

std::string describe(const MemberChange& change) {
  const auto ranks = [](const std::vector<int>& all, const char* fate) {
    if (all.empty()) return std::string();
    const bool one = all.size() == 1;
    return fmt::format("rank{} {} {}, ", one ? "" : "s", fmt::join(all, ", "), fate);
  };
  if (!change.why.empty())
    return fmt::format("step {}: {}; continuing with {}", change.step, change.why, change.members.size());
  return fmt::format("step {}: {}{}continuing with {}", change.step, ranks(change.lost, "left"),
                     ranks(change.joined, "joined"), change.members.size());
}

// Omits a value of zero.
std::string describe(const PeriodChange& change, long count) {
  std::string result = fmt::format("step {}: period ", change.step);
  result += change.from == change.to ? fmt::format("stays {}", change.to)
                                     : fmt::format("{} -> {}", change.from, change.to);
  if (count > 1) result += fmt::format(" ({} changes)", count);
  result += ": " + change.reason;
  if (std::isfinite(change.value) && change.value != 0) result += fmt::format(" {:.3g}", change.value);
  return result;
}

void Spent::add(const Spent& next) {
  step = next.step;
  steps_s += next.steps_s;
  for (std::size_t k = 0; k < steps.size(); ++k) steps[k] += next.steps[k];
  nodes.resize(std::max(nodes.size(), next.nodes.size()));
  for (std::size_t k = 0; k < next.nodes.size(); ++k) {
    nodes[k].computed_s += next.nodes[k].computed_s;
    nodes[k].mixed_s += next.nodes[k].mixed_s;
    nodes[k].waited_s += next.nodes[k].waited_s;
    for (std::size_t p = 0; p < talks; ++p) nodes[k].bytes[p] += next.nodes[k].bytes[p];
  }
}

double Spent::steps_taken() const {
  return std::accumulate(steps.begin(), steps.end(), 0.0);
}

}  // namespace tacit
