#include <fmt/core.h>

#include <CLI/CLI.hpp>
#include <nlohmann/json.hpp>

#include "cli/cluster.h"
#include "cli/command.h"
#include "cli/signals.h"
#include "method/timetable.h"
#include "session/json.h"
#include "runner/run.h"
#include "runner/table.h"

namespace tacit::cli {
namespace {

struct Simulated {
  std::string name;
  Footprint footprint;
  Timing timing;
};

nlohmann::ordered_json json_of(const Simulated& row) {
  const double steps = static_cast<double>(row.timing.steps);
  return {{"method", row.name},
          {"steps", row.timing.steps},
          {"time_s", row.timing.time_s},
          {"computed_s", row.timing.computed_s},
          {"waited_s", row.timing.waited_s},
          {"bytes", row.footprint.bytes_per_step * steps},
          {"messages", row.footprint.messages_per_step * steps}};
}

void work(const ClusterFlags& flags) {
  const ExitOnSignal nothing_to_save;
  Question question = question_of(flags);
  if (!question.knows_step && question.task->tells_gradients()) {
    question.cluster.world.compute.step_s = time_step(*question.task, *question.task->on(1, Key(0)), 1);
  }
  const int nodes = question.cluster.world.nodes;
  const Layout layout = question.task->layout();
  std::vector<Simulated> rows;
  for (const auto& [name, method] : question.methods) {
    rows.push_back({name, footprint(method, layout, nodes, {.steps = flags.steps, .nodes = nodes}),
                    simulate_timing(method, layout, question.cluster, flags.steps)});
  }
  if (flags.json) {
    nlohmann::ordered_json document = {{"nodes", nodes}, {"parameters", layout.size()}};
    for (const Simulated& row : rows) document["methods"].push_back(json_of(row));
    for (const auto& [name, why] : question.left_out) document["left_out"][name] = why;
    return fmt::print("{}\n", text_of(document, 2));
  }
  Table table{{"method", "modelled s", "ms/step", "waiting", "averaged", "MB/step", "messages/step"}, {}};
  for (const auto& [name, footprint, timing] : rows) {
    table.rows.push_back({name, cell(timing.time_s), cell(1e3 * timing.step_s()),
                          percent(timing.waited_s / timing.time_s), percent(footprint.averaged),
                          cell(footprint.bytes_per_step / 1e6), cell(footprint.messages_per_step)});
  }
  fmt::print("{} parameters, {}; {} steps of {:.4g} ms\n\n{}", layout.size(), cluster_text(question.cluster),
             flags.steps, 1e3 * question.cluster.world.compute.step_s, print(table));
  for (const auto& [name, why] : question.left_out) fmt::print("without {}: {}\n", name, why);
}

}  // namespace

Command simulate_command(CLI::App& program) {
  CLI::App* app = program.add_subcommand(
      "simulate", "what recipes send and wait for on thousands of modelled nodes, without training");
  auto flags = std::make_shared<ClusterFlags>();
  add_cluster_flags(*app, *flags);
  return {app, [flags] { work(*flags); }};
}

}  // namespace tacit::cli
