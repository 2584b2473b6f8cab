#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <chrono>
#include <cmath>

#include "base/error.h"
#include "base/text.h"
#include "cli/cluster.h"
#include "cli/command.h"
#include "cli/flags.h"
#include "cli/signals.h"
#include "planner/planner.h"
#include "report/chart.h"
#include "runner/table.h"

namespace tacit::cli {
namespace {

using Methods = std::vector<std::pair<std::string, MethodConfig>>;

constexpr std::size_t max_chart_lines = 6;  // per chart, in addition to the baselines
constexpr int max_chart_nodes = 10'000;
constexpr std::chrono::milliseconds max_simulation_time{100};

// Returns a number such as "1000", or a prediction such as "~1200".
std::string steps_text(const Estimate& estimate, long baseline_steps) {
  const auto steps = static_cast<double>(baseline_steps);
  if (estimate.known_step_ratio) return fmt::format("{:.0f}", steps * *estimate.known_step_ratio);
  return fmt::format("~{:.0f}", steps * estimate.traffic.step_ratio);
}

std::vector<std::string> table_row(const Estimate& estimate, long steps) {
  const double time_s = estimate.time_s(steps);
  return {estimate.name,
          format_cell(estimate.traffic.bytes_per_step / 1e6),
          format_cell(estimate.traffic.messages_per_step, 3),
          format_percent(estimate.traffic.averaged_fraction),
          format_cell(1e3 * estimate.step_s),
          format_cell(1e3 * estimate.comm_s),
          format_cell(1e3 * estimate.exposed_s),
          steps_text(estimate, steps),
          std::isinf(time_s) ? "?" : format_cell(time_s),
          estimate.faster_range.text()};
}

// Returns the time to reach parallel SGD's loss at each bandwidth, with marks at the break-even points.
Series time_vs_bandwidth(const Planner& planner, const MethodConfig& method, const Estimate& estimate) {
  Series series{estimate.name, {}, {}};
  const auto steps = static_cast<double>(planner.scenario().steps);
  const auto time_at = [&](double gbit_per_s) {
    return steps * planner.progress_s(estimate, method, gbit_per_s);
  };
  for (const double gbit_per_s : bandwidths()) {
    series.x.push_back(gbit_per_s);
    series.y.push_back(time_at(gbit_per_s));
  }
  for (const double break_even : {estimate.faster_range.from, estimate.faster_range.to}) {
    if (!(break_even > 0) || std::isinf(break_even)) continue;
    series.marks.push_back({break_even, time_at(break_even),
                            fmt::format("{} is faster {}", estimate.name, estimate.faster_range.text())});
  }
  return series;
}

Cluster with_nodes(Cluster cluster, int nodes) {
  cluster.backend.nodes = nodes;
  return cluster;
}

// Returns the step time in milliseconds on 2, 4, 8, ... nodes, stopping once the simulation gets slow.
template <class StepOn>
Series step_time_vs_nodes(const std::string& name, const StepOn& step_time_on) {
  Series series{name, {}, {}};
  for (int nodes = 2; nodes <= max_chart_nodes; nodes *= 2) {
    const auto begin = std::chrono::steady_clock::now();
    series.x.push_back(nodes);
    series.y.push_back(1e3 * step_time_on(nodes));
    if (std::chrono::steady_clock::now() - begin > max_simulation_time) break;
  }
  return series;
}

// Returns NaN if the recipe does not support this node count.
double step_time_on(const Planner& planner, const MethodConfig& method, int nodes) {
  const int group_size = static_cast<int>(method.recipe.group_size);
  if (nodes % group_size != 0 || method.topology->validate(nodes / group_size)) return std::nan("");
  return planner.step_s(method, with_nodes(planner.scenario().cluster, nodes));
}

Json json_of(const Estimate& estimate, long steps) {
  Json document = {{"method", estimate.name},
                   {"nodes", estimate.nodes},
                   {"bytes_per_step", estimate.traffic.bytes_per_step},
                   {"messages_per_step", estimate.traffic.messages_per_step},
                   {"averaged_fraction", estimate.traffic.averaged_fraction},
                   {"step_s", estimate.step_s},
                   {"comm_s", estimate.comm_s},
                   {"exposed_s", estimate.exposed_s},
                   {"codec_s", estimate.codec_s}};
  set_if_finite(document, "time_s", estimate.time_s(steps));
  set_if_finite(document, "predicted_steps",
                estimate.known_step_ratio.value_or(estimate.traffic.step_ratio) * static_cast<double>(steps));
  if (estimate.traffic.message) document["choice"] = choice_json(estimate.traffic);
  if (!estimate.arguments.empty()) document["arguments"] = estimate.arguments;
  if (!estimate.faster_range.empty()) {
    document["faster_from_gbit_per_s"] = estimate.faster_range.from;
    set_if_finite(document, "faster_to_gbit_per_s", estimate.faster_range.to);
  }
  return document;
}

Table estimate_table(const Planner& planner, const std::vector<Estimate>& estimates) {
  Table table{{"method", "MB/step", "messages", "averaged", "ms/step", "comm ms", "waiting ms", "steps", "s",
               "faster"},
              {}};
  for (const Estimate* baseline : {&planner.one_machine(), &planner.parallel()}) {
    table.rows.push_back(table_row(*baseline, planner.scenario().steps));
    table.rows.back().back() = "";
  }
  for (const Estimate& estimate : estimates)
    table.rows.push_back(table_row(estimate, planner.scenario().steps));
  return table;
}

// Explains the columns and their assumptions.
std::string table_legend(const Planner& planner) {
  return fmt::format(
      "steps and s: needed to reach the loss of parallel SGD after {} steps (~: predicted from the period, "
      "delay and message size), assuming that one machine must process as many samples as the cluster; "
      "faster: bandwidths at which the method beats tuned parallel SGD",
      planner.scenario().steps);
}

Json json_of(const Planner& planner, const std::vector<Estimate>& estimates) {
  const Scenario& scenario = planner.scenario();
  Json document = {{"nodes", scenario.cluster.backend.nodes},
                   {"parameters", scenario.layout.size()},
                   {"steps", scenario.steps},
                   {"gbit_per_s", bandwidth_of(scenario.cluster)},
                   {"latency_s", scenario.cluster.backend.network.inter_host.latency_s},
                   {"computed_s", scenario.cluster.backend.compute.step_s}};
  document["one_machine"] = json_of(planner.one_machine(), scenario.steps);
  document["parallel"] = json_of(planner.parallel(), scenario.steps);
  for (const Estimate& estimate : estimates) document["methods"].push_back(json_of(estimate, scenario.steps));
  return document;
}

// Plots time against bandwidth and against node count for the best few methods.
std::vector<Chart> plan_charts(const Planner& planner, const Methods& methods,
                               const std::vector<Estimate>& estimates) {
  Series baseline{planner.parallel().name, bandwidths(), planner.parallel_steps()};
  for (double& seconds : baseline.y) seconds *= static_cast<double>(planner.scenario().steps);
  const Series alone{
      planner.one_machine().name, bandwidths(),
      std::vector(bandwidths().size(), planner.one_machine().time_s(planner.scenario().steps))};
  std::vector<Series> by_bandwidth = {baseline};
  std::vector<Series> by_nodes = {step_time_vs_nodes(baseline.name, [&](int nodes) {
    return planner.parallel_s(with_nodes(planner.scenario().cluster, nodes));
  })};
  for (const Estimate& estimate : estimates) {
    if (by_bandwidth.size() > max_chart_lines) break;
    if (!std::isfinite(estimate.time_s(1))) continue;
    const auto is_estimated = [&](const auto& entry) { return entry.first == estimate.name; };
    const MethodConfig& method = std::find_if(methods.begin(), methods.end(), is_estimated)->second;
    by_bandwidth.push_back(time_vs_bandwidth(planner, method, estimate));
    by_nodes.push_back(
        step_time_vs_nodes(estimate.name, [&](int nodes) { return step_time_on(planner, method, nodes); }));
  }
  by_bandwidth.push_back(alone);
  return {{"Time to equal loss", "link bandwidth per node, Gbit/s", "s", true, {{"", by_bandwidth}}, true},
          {"Step time by node count", "nodes", "ms", true, {{"", by_nodes}}, true}};
}

std::vector<Estimate> estimate_all(const Planner& planner, const ClusterSetup& setup) {
  std::vector<Estimate> estimates;
  for (const auto& [name, method] : setup.methods) estimates.push_back(planner.evaluate(name, method));
  const long steps = planner.scenario().steps;
  std::ranges::stable_sort(estimates, {}, [&](const Estimate& estimate) { return estimate.time_s(steps); });
  return estimates;
}

// Prints the recommendation and returns it as JSON.
Json report_recommendation(const Planner& planner, const std::vector<Estimate>& estimates,
                           const ClusterFlags& flags, CommandOutput& output) {
  const Recommendation recommendation = recommend(planner, estimates);
  const std::string recipe =
      recommendation.recipe + (recommendation.arguments.empty() ? "" : "(" + recommendation.arguments + ")");
  const int nodes = (recommendation.one_machine ? planner.one_machine() : planner.parallel()).nodes;
  output.add_text(
      fmt::format("Use {}: {}.", recommendation.one_machine ? "one machine" : recipe, recommendation.reason));
  Json fields = {{"one_machine", recommendation.one_machine},
                 {"nodes", nodes},
                 {"recipe", recommendation.recipe},
                 {"method", recipe},
                 {"predicted_speedup", recommendation.speedup},
                 {"reason", recommendation.reason}};
  if (!flags.parameters) {
    const std::string command =
        fmt::format("tacit run --task '{}' -n {} --method {}{}", flags.task, nodes, shell_quote(recipe),
                    flags.inner.empty() ? "" : " --inner '" + flags.inner + "'");
    fields["command"] = command;
    output.add_text(command);
  }
  return fields;
}

void describe_adaptive_periods(const ClusterSetup& setup, CommandOutput& output) {
  std::vector<std::string> names;
  for (const auto& [name, method] : setup.methods) {
    if (method.schedule->is_adaptive && !method.schedule->adapts_to_link) names.push_back(name);
  }
  if (names.empty()) return;
  output.add_text(fmt::format(
      "The traffic and time of a step assume the first period for: {}. `tacit compare` shows how it adapts.",
      fmt::join(names, ", ")));
}

void describe_state(const ClusterSetup& setup, const Layout& layout, CommandOutput& output) {
  constexpr double state_bytes = 10;    // per parameter
  constexpr double host_s = 36 / 20e9;  // per parameter: the bytes of a round, over PCIe 4.0
  const auto looks_ahead = [](const auto& entry) { return entry.second.looks_ahead; };
  if (std::ranges::none_of(setup.methods, looks_ahead)) return;
  const auto size = static_cast<double>(layout.size());
  output.add_text(
      fmt::format("auto needs {} GB of free memory on each GPU, which only FSDP2 divides among them. With "
                  "that state in host "
                  "memory, a step takes about {} s longer than predicted.",
                  format_cell(state_bytes * size / 1e9, 3), format_cell(host_s * size, 3)));
}

void execute(const ClusterFlags& flags) {
  const ExitOnSignal exit_on_signal;
  const ClusterSetup setup = resolve_cluster_flags(flags);
  if (setup.cluster.backend.nodes < 2) fail("plan: at least two nodes are required; set --nodes");
  const Planner planner({setup.task->layout(), setup.cluster, flags.steps});
  const std::vector<Estimate> estimates = estimate_all(planner, setup);
  const Scenario& scenario = planner.scenario();

  CommandOutput output("Predicted performance", flags.json);
  output.add_heading(fmt::format(
      "{}, {} parameters, {}; {:.4g} ms of compute per step", flags.parameters ? "custom model" : flags.task,
      scenario.layout.size(), cluster_text(scenario.cluster), 1e3 * scenario.cluster.backend.compute.step_s));
  output.add_table(estimate_table(planner, estimates));
  output.add_text(table_legend(planner));
  for (const Estimate& estimate : estimates) {
    if (estimate.traffic.message)
      output.add_text(fmt::format("On this network, {} {}.", estimate.name, choice_text(estimate.traffic)));
  }
  describe_adaptive_periods(setup, output);
  if (flags.parameters && !flags.gpu_gb_per_s) {
    output.add_text(
        fmt::format("This assumes a GPU with {:g} GB/s for auto, and a CPU core for other compression; see "
                    "--gpu-gb-per-s.",
                    default_gpu_gb_per_s));
  }
  if (flags.parameters && flags.gpu_gb_per_s != 0.0) describe_state(setup, scenario.layout, output);
  Json document = cli::json_of(planner, estimates);
  document["recommendation"] = report_recommendation(planner, estimates, flags, output);
  for (const auto& [name, reason] : setup.skipped) {
    output.add_text(fmt::format("Skipped {}: {}", name, reason));
    document["skipped"][name] = reason;
  }
  for (const Chart& chart : plan_charts(planner, setup.methods, estimates)) output.add_chart(chart);
  output.finish(flags.prepare_directory("plan"), document);
}

}  // namespace

void add_plan_command(CLI::App& program) {
  auto [app, flags] = add_command<ClusterFlags>(
      program, "plan", "Predict which recipe is fastest on a given network", execute);
  add_cluster_flags(app, flags);
  app.add_option("--out", flags.out, "Output directory (default: a new directory under runs/)");
  app.add_flag("--force", flags.force, "Overwrite the contents of --out");
}

}  // namespace tacit::cli
