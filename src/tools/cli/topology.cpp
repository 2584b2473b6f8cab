#include <fmt/core.h>

#include "cli/command.h"
#include "cli/flags.h"
#include "planner/analysis.h"
#include "runner/table.h"

namespace tacit::cli {
namespace {

struct TopologyFlags {
  std::vector<std::string> topologies;
  int nodes = 16;
  double parameters = 1e6;
  bool json = false;
};

Json json_of(const std::string& spec, const Analysis& a, const TopologyFlags& flags) {
  return {
      {"topology", spec},
      {"nodes", flags.nodes},
      {"beta", a.beta},
      {"gap", a.gap},
      {"step_beta", a.step_beta},
      {"period", a.period},
      {"messages_per_step", a.messages_per_step},
      {"bytes_per_step", a.messages_per_step * flags.parameters * sizeof(float)},
      {"max_messages", a.max_messages},
      {"smallest_weight", a.smallest_weight},
      {"largest_weight", a.largest_weight},
      {"symmetric", a.symmetric},
      {"doubly_stochastic", a.stochasticity == Stochasticity::doubly},
  };
}

void execute(const TopologyFlags& flags) {
  Json documents;
  Table table{{"topology", "beta", "gap", "period", "messages/step", "MB/step", "weights", "sums to one"},
              {}};
  for (const std::string& spec : flags.topologies) {
    const auto topology = topologies().make(spec);
    const Analysis a = analyze(*topology->build(flags.nodes), flags.nodes);
    documents.push_back(json_of(spec, a, flags));
    if (const auto warning = topology->warning(flags.nodes)) {
      fmt::print(stderr, "warning: {}\n", *warning);
      documents.back()["warning"] = *warning;
    }
    table.rows.push_back({spec, fmt::format("{:.9g}", a.beta), format_cell(a.gap),
                          a.period > 0 ? std::to_string(a.period) : "random",
                          format_cell(a.messages_per_step),
                          format_cell(a.messages_per_step * flags.parameters * sizeof(float) / 1e6),
                          fmt::format("{:.3g} to {:.3g}", a.smallest_weight, a.largest_weight),
                          a.stochasticity == Stochasticity::doubly ? "rows and columns" : "columns"});
  }
  if (flags.json) return print_json(documents.size() == 1 ? documents.front() : documents);
  fmt::print(
      "{} nodes, {:.6g} parameters; beta is the fraction of consensus distance that remains after one "
      "period\n\n{}",
      flags.nodes, flags.parameters, print(table));
}

}  // namespace

void add_topology_command(CLI::App& program) {
  auto [app, flags] = add_command<TopologyFlags>(
      program, "topology", "Show the mixing rate and communication cost of a topology", execute);
  app.add_option("topology", flags.topologies,
                 "Topology specs, such as ring, grid or \"random(degree=3)\" (see tacit list topologies)")
      ->required();
  app.add_option("-n,--nodes", flags.nodes, "Number of nodes")->capture_default_str()->check(at_least(1));
  app.add_option("--parameters", flags.parameters, "Model size, used to compute message sizes")
      ->capture_default_str()
      ->check(at_least(1));
  app.add_flag("--json", flags.json, "Print the result as JSON (an array for several topologies)");
}

}  // namespace tacit::cli
