#include <fmt/core.h>

#include "cli/cluster.h"
#include "cli/command.h"
#include "cli/signals.h"
#include "optimizers/optimizers.h"
#include "runner/run.h"
#include "runner/table.h"
#include "simulator/communication_plan.h"

namespace tacit::cli {
namespace {

struct Prediction {
  int nodes;
  Footprint traffic;
  Timing timing;

  // Returns the ratio of the samples per second.
  [[nodiscard]] double throughput_over(const Prediction& other) const {
    return (nodes / timing.time_s) / (other.nodes / other.timing.time_s);
  }
};

Prediction predict(const Method& method, const Layout& layout, const Cluster& cluster, long steps) {
  const int nodes = cluster.backend.nodes;
  return {nodes, footprint(method, layout, cluster.horizon(steps), &cluster),
          simulate_timing(method, layout, cluster, steps)};
}

Json json_of(const std::string& name, const Prediction& prediction, const Prediction& one_machine) {
  const auto& [nodes, traffic, timing] = prediction;
  const auto steps = static_cast<double>(timing.steps);
  Json document = {{"method", name},
                   {"nodes", nodes},
                   {"steps", timing.steps},
                   {"time_s", timing.time_s},
                   {"computed_s", timing.computed_s},
                   {"waited_s", timing.waited_s},
                   {"codec_s", timing.codec_s},
                   {"bytes", traffic.bytes_per_step * steps},
                   {"messages", traffic.messages_per_step * steps}};
  set_if_finite(document, "throughput", prediction.throughput_over(one_machine));
  if (traffic.message) document["choice"] = choice_json(traffic);
  return document;
}

std::vector<std::string> table_row(const std::string& name, const Prediction& prediction,
                                   const Prediction& one_machine) {
  const auto& [nodes, traffic, timing] = prediction;
  return {name,
          format_cell(timing.time_s),
          format_cell(1e3 * timing.step_s()),
          format_percent(timing.waited_s / timing.time_s),
          format_percent(timing.codec_s / timing.time_s),
          format_percent(traffic.averaged_fraction),
          format_cell(traffic.bytes_per_step / 1e6),
          format_cell(traffic.messages_per_step),
          format_cell(prediction.throughput_over(one_machine), 3)};
}

void execute(const ClusterFlags& flags) {
  const ExitOnSignal exit_on_signal;
  ClusterSetup setup = resolve_cluster_flags(flags);
  if (!setup.has_step_time && setup.task->reports_gradient_progress()) {
    setup.cluster.backend.compute.step_s = measure_step_time(*setup.task, *setup.task->shard(1, Key(0)), 1);
  }
  const Layout layout = setup.task->layout();
  const Prediction alone =
      predict(make_method(load_recipe("parallel")), layout, one_machine_of(setup.cluster), flags.steps);
  Json document = {{"nodes", setup.cluster.backend.nodes}, {"parameters", layout.size()}};
  document["one_machine"] = json_of("parallel", alone, alone);
  Table table{{"method", "simulated s", "ms/step", "waiting", "codecs", "averaged", "MB/step",
               "messages/step", "throughput"},
              {table_row("one machine", alone, alone)}};
  std::string notes =
      "throughput: samples per second relative to one machine, an upper bound on the speedup\n";
  for (const auto& [name, method] : setup.methods) {
    const Prediction prediction = predict(method, layout, setup.cluster, flags.steps);
    document["methods"].push_back(json_of(name, prediction, alone));
    table.rows.push_back(table_row(name, prediction, alone));
    if (prediction.traffic.message) notes += fmt::format("{} {}\n", name, choice_text(prediction.traffic));
  }
  for (const auto& [name, reason] : setup.skipped) {
    document["skipped"][name] = reason;
    notes += fmt::format("skipped {}: {}\n", name, reason);
  }
  if (flags.json) return print_json(document);
  fmt::print("{} parameters, {}; {} steps of {:.4g} ms\n\n{}\n{}", layout.size(), cluster_text(setup.cluster),
             flags.steps, 1e3 * setup.cluster.backend.compute.step_s, print(table), notes);
}

}  // namespace

void add_simulate_command(CLI::App& program) {
  auto [app, flags] = add_command<ClusterFlags>(
      program, "simulate", "Simulate the traffic and waiting time of recipes at scale, without training",
      execute);
  add_cluster_flags(app, flags);
}

}  // namespace tacit::cli
