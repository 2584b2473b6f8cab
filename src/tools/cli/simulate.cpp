#include <fmt/core.h>

#include "cli/cluster.h"
#include "cli/command.h"
#include "cli/signals.h"
#include "method/communication_plan.h"
#include "runner/run.h"
#include "runner/table.h"

namespace tacit::cli {
namespace {

void execute(const ClusterFlags& flags) {
  const ExitOnSignal exit_on_signal;
  ClusterSetup setup = resolve_cluster_flags(flags);
  if (!setup.has_step_time && setup.task->reports_gradient_progress()) {
    setup.cluster.backend.compute.step_s = measure_step_time(*setup.task, *setup.task->shard(1, Key(0)), 1);
  }
  const int nodes = setup.cluster.backend.nodes;
  const Layout layout = setup.task->layout();
  Json document = {{"nodes", nodes}, {"parameters", layout.size()}};
  Table table{{"method", "simulated s", "ms/step", "waiting", "averaged", "MB/step", "messages/step"}, {}};
  for (const auto& [name, method] : setup.methods) {
    const Footprint traffic = footprint(method, layout, nodes, {.steps = flags.steps, .nodes = nodes});
    const Timing timing = simulate_timing(method, layout, setup.cluster, flags.steps);
    const auto steps = static_cast<double>(timing.steps);
    document["methods"].push_back({{"method", name},
                                   {"steps", timing.steps},
                                   {"time_s", timing.time_s},
                                   {"computed_s", timing.computed_s},
                                   {"waited_s", timing.waited_s},
                                   {"bytes", traffic.bytes_per_step * steps},
                                   {"messages", traffic.messages_per_step * steps}});
    table.rows.push_back({name, format_cell(timing.time_s), format_cell(1e3 * timing.step_s()),
                          format_percent(timing.waited_s / timing.time_s),
                          format_percent(traffic.averaged_fraction),
                          format_cell(traffic.bytes_per_step / 1e6), format_cell(traffic.messages_per_step)});
  }
  for (const auto& [name, reason] : setup.skipped) document["skipped"][name] = reason;
  if (flags.json) return print_json(document);
  fmt::print("{} parameters, {}; {} steps of {:.4g} ms\n\n{}", layout.size(), cluster_text(setup.cluster),
             flags.steps, 1e3 * setup.cluster.backend.compute.step_s, print(table));
  for (const auto& [name, reason] : setup.skipped) fmt::print("skipped {}: {}\n", name, reason);
}

}  // namespace

void add_simulate_command(CLI::App& program) {
  auto [app, flags] = add_command<ClusterFlags>(
      program, "simulate", "Simulate the traffic and waiting time of recipes at scale, without training",
      execute);
  add_cluster_flags(app, flags);
}

}  // namespace tacit::cli
