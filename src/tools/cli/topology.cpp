#include <fmt/core.h>

#include <CLI/CLI.hpp>
#include <nlohmann/json.hpp>

#include "algorithms/topology/analysis.h"
#include "cli/command.h"
#include "cli/flags.h"
#include "runner/table.h"
#include "session/json.h"

namespace tacit::cli {
namespace {

struct TopologyFlags {
  std::vector<std::string> topologies;
  int nodes = 16;
  double parameters = 1e6;
  bool json = false;
};

struct AnalyzedTopology {
  std::string name;
  std::optional<std::string> warning;
  Analysis analysis;
};

AnalyzedTopology analyze_topology(const std::string& text, int nodes) {
  const auto topology = topologies().make(text);
  return {text, topology->warning(nodes), analyze(*topology->build(nodes), nodes)};
}

nlohmann::ordered_json json_of(const AnalyzedTopology& analyzed, const TopologyFlags& flags) {
  const Analysis& a = analyzed.analysis;
  nlohmann::ordered_json document = {
      {"topology", analyzed.name},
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
  if (analyzed.warning) document["warning"] = *analyzed.warning;
  return document;
}

void print_table(const std::vector<AnalyzedTopology>& results, const TopologyFlags& flags) {
  Table table{{"topology", "beta", "gap", "period", "messages/step", "MB/step", "weights", "sums to one"},
              {}};
  for (const AnalyzedTopology& analyzed : results) {
    const Analysis& a = analyzed.analysis;
    table.rows.push_back({analyzed.name, fmt::format("{:.9g}", a.beta), format_cell(a.gap),
                          a.period > 0 ? std::to_string(a.period) : "random",
                          format_cell(a.messages_per_step),
                          format_cell(a.messages_per_step * flags.parameters * sizeof(float) / 1e6),
                          fmt::format("{:.3g} to {:.3g}", a.smallest_weight, a.largest_weight),
                          a.stochasticity == Stochasticity::doubly ? "rows and columns" : "columns"});
  }
  fmt::print(
      "{} nodes, {:.6g} parameters; beta is the fraction of consensus distance that remains after one "
      "period\n\n{}",
      flags.nodes, flags.parameters, print(table));
}

void execute(const TopologyFlags& flags) {
  std::vector<AnalyzedTopology> results;
  for (const std::string& text : flags.topologies) results.push_back(analyze_topology(text, flags.nodes));
  for (const AnalyzedTopology& analyzed : results) {
    if (analyzed.warning) fmt::print(stderr, "warning: {}\n", *analyzed.warning);
  }
  if (!flags.json) return print_table(results, flags);
  auto documents = nlohmann::ordered_json::array();
  for (const AnalyzedTopology& analyzed : results) documents.push_back(json_of(analyzed, flags));
  fmt::print("{}\n", dump_json(documents.size() == 1 ? documents.front() : documents, 2));
}

}  // namespace

Command topology_command(CLI::App& program) {
  CLI::App* app =
      program.add_subcommand("topology", "Show the mixing rate and communication cost of a topology");
  auto flags = std::make_shared<TopologyFlags>();
  app->add_option("topology", flags->topologies,
                  "Topology specs, such as ring, grid or \"random(degree=3)\" (see tacit list topologies)")
      ->required();
  app->add_option("-n,--nodes", flags->nodes, "Number of nodes")->capture_default_str()->check(AtLeast(1));
  app->add_option("--parameters", flags->parameters, "Model size, used to compute message sizes")
      ->capture_default_str()
      ->check(AtLeast(1));
  app->add_flag("--json", flags->json, "Print the result as JSON (an array for several topologies)");
  return {app, [flags] { execute(*flags); }};
}

}  // namespace tacit::cli
