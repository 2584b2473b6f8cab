#include <fmt/core.h>

#include <CLI/CLI.hpp>
#include <nlohmann/json.hpp>

#include "cli/cluster.h"
#include "cli/command.h"
#include "cli/signals.h"
#include "method/communication_plan.h"
#include "runner/run.h"
#include "runner/table.h"
#include "session/json.h"

namespace tacit::cli {
namespace {

struct SimulationResult {
  std::string name;
  Footprint footprint;
  Timing timing;
};

nlohmann::ordered_json json_of(const SimulationResult& row) {
  const double steps = static_cast<double>(row.timing.steps);
  return {{"method", row.name},
          {"steps", row.timing.steps},
          {"time_s", row.timing.time_s},
          {"computed_s", row.timing.computed_s},
          {"waited_s", row.timing.waited_s},
          {"bytes", row.footprint.bytes_per_step * steps},
          {"messages", row.footprint.messages_per_step * steps}};
}

void execute(const ClusterFlags& flags) {
  const ExitOnSignal exit_on_signal;
  ClusterSetup setup = resolve_cluster_flags(flags);
  if (!setup.has_step_time && setup.task->reports_gradient_progress()) {
    setup.cluster.backend.compute.step_s = measure_step_time(*setup.task, *setup.task->shard(1, Key(0)), 1);
  }
  const int nodes = setup.cluster.backend.nodes;
  const Layout layout = setup.task->layout();
  std::vector<SimulationResult> rows;
  for (const auto& [name, method] : setup.methods) {
    rows.push_back({name, footprint(method, layout, nodes, {.steps = flags.steps, .nodes = nodes}),
                    simulate_timing(method, layout, setup.cluster, flags.steps)});
  }
  if (flags.json) {
    nlohmann::ordered_json document = {{"nodes", nodes}, {"parameters", layout.size()}};
    for (const SimulationResult& row : rows) document["methods"].push_back(json_of(row));
    for (const auto& [name, reason] : setup.skipped) document["skipped"][name] = reason;
    return fmt::print("{}\n", dump_json(document, 2));
  }
  Table table{{"method", "simulated s", "ms/step", "waiting", "averaged", "MB/step", "messages/step"}, {}};
  for (const auto& [name, footprint, timing] : rows) {
    table.rows.push_back(
        {name, format_cell(timing.time_s), format_cell(1e3 * timing.step_s()),
         format_percent(timing.waited_s / timing.time_s), format_percent(footprint.averaged_fraction),
         format_cell(footprint.bytes_per_step / 1e6), format_cell(footprint.messages_per_step)});
  }
  fmt::print("{} parameters, {}; {} steps of {:.4g} ms\n\n{}", layout.size(), cluster_text(setup.cluster),
             flags.steps, 1e3 * setup.cluster.backend.compute.step_s, print(table));
  for (const auto& [name, reason] : setup.skipped) fmt::print("skipped {}: {}\n", name, reason);
}

}  // namespace

Command simulate_command(CLI::App& program) {
  CLI::App* app = program.add_subcommand(
      "simulate", "Simulate the traffic and waiting time of recipes at scale, without training");
  auto flags = std::make_shared<ClusterFlags>();
  add_cluster_flags(*app, *flags);
  return {app, [flags] { execute(*flags); }};
}

}  // namespace tacit::cli
