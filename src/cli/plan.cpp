#include <fmt/format.h>

#include <CLI/CLI.hpp>
#include <algorithm>
#include <chrono>
#include <cmath>
#include <nlohmann/json.hpp>
#include <numbers>

#include "base/error.h"
#include "cli/account.h"
#include "cli/cluster.h"
#include "cli/command.h"
#include "cli/flags.h"
#include "cli/signals.h"
#include "forecast/pilot.h"
#include "forecast/planner.h"
#include "report/chart.h"
#include "session/checkpoint.h"
#include "session/json.h"
#include "runner/table.h"

namespace tacit::cli {
namespace {

using Methods = std::vector<std::pair<std::string, Method>>;

constexpr std::size_t most_lines = 6;  // of a chart, beside parallel SGD
constexpr int most_nodes = 10'000;
constexpr std::chrono::milliseconds longest_look{100};

// "1000-1043"; "-" where nothing is known.
std::string steps_text(const Estimate& one, long of_parallel) {
  if (!one.steps) return "-";
  const auto steps = static_cast<double>(of_parallel);
  const auto bound = [&](double factor) {
    return std::isinf(factor) ? "?" : fmt::format("{:.0f}", steps * factor);
  };
  const std::string least = bound(one.steps->least), most = bound(one.steps->most);
  return least == most ? least : least + "-" + most;
}

std::vector<std::string> row_of(const Estimate& one, long steps) {
  const double time_s = one.time_s(steps);
  return {one.name,
          cell(one.sent.bytes_per_step / 1e6),
          cell(one.sent.messages_per_step, 3),
          percent(one.sent.averaged),
          cell(1e3 * one.step_s),
          cell(1e3 * one.talked_s),
          cell(1e3 * one.exposed_s),
          steps_text(one, steps),
          std::isinf(time_s) ? "?" : cell(time_s),
          one.pays ? one.pays->text() : "?"};
}

const Method* method_named(const Methods& methods, const std::string& name) {
  const auto found =
      std::find_if(methods.begin(), methods.end(), [&](const auto& one) { return one.first == name; });
  return found == methods.end() ? nullptr : &found->second;
}

// Seconds to where parallel SGD is, at all speeds; a mark where both are equal.
Series against_speed(const Planner& planner, const Method& method, const Estimate& one) {
  Series series{one.name, {}, {}};
  const double steps = one.time_s(planner.situation().steps) / one.step_s;
  const auto time_at = [&](double at) {
    return steps * planner.step_s(method, at_speed(planner.situation().cluster, at));
  };
  for (const double at : speeds()) {
    series.x.push_back(at);
    series.y.push_back(time_at(at));
  }
  if (!one.pays) return series;
  for (const double even : {one.pays->from, one.pays->to}) {
    if (!(even > 0) || std::isinf(even)) continue;
    series.marks.push_back({even, time_at(even), fmt::format("{} pays {}", one.name, one.pays->text())});
  }
  return series;
}

Cluster with_nodes(Cluster cluster, int nodes) {
  cluster.world.nodes = nodes;
  return cluster;
}

// Milliseconds of a step on 2, 4, 8 ... nodes, until that takes too long to find out.
template <class StepOn>
Series against_nodes(const std::string& name, const StepOn& step_on) {
  Series series{name, {}, {}};
  for (int nodes = 2; nodes <= most_nodes; nodes *= 2) {
    const auto begin = std::chrono::steady_clock::now();
    series.x.push_back(nodes);
    series.y.push_back(1e3 * step_on(nodes));
    if (std::chrono::steady_clock::now() - begin > longest_look) break;
  }
  return series;
}

// Not a number where a recipe cannot be had.
double step_on(const Planner& planner, const Method& method, int nodes) {
  const int groups = static_cast<int>(method.recipe.groups);
  if (nodes % groups != 0 || method.topology->refuses(nodes / groups)) return std::nan("");
  return planner.step_s(method, with_nodes(planner.situation().cluster, nodes));
}

Series parallel_against_speed(const Planner& planner) {
  Series series{planner.parallel().name, speeds(), planner.parallel_steps()};
  for (double& seconds : series.y) seconds *= static_cast<double>(planner.situation().steps);
  return series;
}

nlohmann::ordered_json json_of(const Estimate& one, long steps) {
  nlohmann::ordered_json document = {{"method", one.name},
                                     {"bytes_per_step", one.sent.bytes_per_step},
                                     {"messages_per_step", one.sent.messages_per_step},
                                     {"averaged", one.sent.averaged},
                                     {"step_s", one.step_s},
                                     {"talked_s", one.talked_s},
                                     {"exposed_s", one.exposed_s}};
  put(document, "time_s", one.time_s(steps));
  if (one.steps) {
    put(document, "steps_least", one.steps->least * static_cast<double>(steps));
    put(document, "steps_most", one.steps->most * static_cast<double>(steps));
  }
  if (!one.flags.empty()) document["flags"] = one.flags;
  if (one.pays && !one.pays->none()) {
    document["pays_from_gbit_per_s"] = one.pays->from;
    put(document, "pays_to_gbit_per_s", one.pays->to);
  }
  return document;
}

Table table_of(const Planner& planner, const std::vector<Estimate>& estimates) {
  Table table{{"method", "MB/step", "messages", "averaged", "ms/step", "talking ms", "waiting ms", "steps",
               "s", "pays"},
              {}};
  table.rows.push_back(row_of(planner.parallel(), planner.situation().steps));
  table.rows.back().back() = "";
  for (const Estimate& one : estimates) table.rows.push_back(row_of(one, planner.situation().steps));
  return table;
}

// What the columns mean, and how sure they are.
std::string legend_of(const Planner& planner) {
  const std::string where = fmt::format("where parallel SGD is after {} steps", planner.situation().steps);
  if (!planner.situation().judge) {
    return fmt::format("s: to {}, if no more steps are needed; nobody has looked whether that is so", where);
  }
  return fmt::format(
      "steps: to {}, foretold by short runs, not measured; s: the same at worst; -: not tried, for its steps "
      "are no faster here; pays: against tuned parallel SGD, if what was not tried needs no more steps",
      where);
}

nlohmann::ordered_json json_of(const Planner& planner, const std::vector<Estimate>& estimates) {
  const Situation& situation = planner.situation();
  nlohmann::ordered_json document = {{"nodes", situation.cluster.world.nodes},
                                     {"parameters", situation.layout.size()},
                                     {"steps", situation.steps},
                                     {"gbit_per_s", speed_of(situation.cluster)},
                                     {"latency_s", situation.cluster.world.network.between.latency_s},
                                     {"computed_s", situation.cluster.world.compute.step_s}};
  document["parallel"] = json_of(planner.parallel(), situation.steps);
  for (const Estimate& one : estimates) document["methods"].push_back(json_of(one, situation.steps));
  return document;
}

// Time against bandwidth and against nodes, of the first few.
std::vector<Chart> charts_of(const Planner& planner, const Methods& methods,
                             const std::vector<Estimate>& estimates) {
  Chart speeds{"seconds to the same loss", "Gbit/s of each node's link", "s", true, {Panel{}}, true};
  Chart nodes{"a step on more nodes", "nodes", "ms", true, {Panel{}}, true};
  speeds.panels.front().series.push_back(parallel_against_speed(planner));
  nodes.panels.front().series.push_back(against_nodes(planner.parallel().name, [&](int count) {
    return planner.parallel_s(with_nodes(planner.situation().cluster, count));
  }));
  for (const Estimate& one : estimates) {
    if (speeds.panels.front().series.size() > most_lines) break;
    const Method* method = method_named(methods, one.name);
    if (method == nullptr || !std::isfinite(one.time_s(1))) continue;
    speeds.panels.front().series.push_back(against_speed(planner, *method, one));
    nodes.panels.front().series.push_back(
        against_nodes(one.name, [&](int count) { return step_on(planner, *method, count); }));
  }
  return {speeds, nodes};
}

constexpr int most_pilots = 16;  // nodes that a pilot trains

struct PlanFlags : ClusterFlags {
  long pilot = 200, seed = 0;
  std::string out;
  bool force = false;
};

Spelled inner_of(const PlanFlags& flags) {
  return flags.inner.empty() ? Recipe{}.inner : parse_spelled(flags.inner);
}

// As many nodes as the plan, or fewer: whole hosts.
int pilots(const SimSettings& world) {
  const int host = world.network.host;
  return world.nodes <= most_pilots ? world.nodes : std::max(1, most_pilots / host) * host;
}

std::optional<Pilot> trained_pilot(const PlanFlags& flags, const SimSettings& world) {
  if (flags.pilot == 0 || flags.parameters) return std::nullopt;
  fmt::print(stderr, "pilot: {} steps of {} on {} nodes\n", flags.pilot, flags.task, pilots(world));
  return std::optional<Pilot>(
      std::in_place, PilotSettings{flags.task, pilots(world), flags.pilot, inner_of(flags), flags.seed},
      stop_flag());
}

Situation situation_of(const PlanFlags& flags, const Question& question, const std::optional<Pilot>& pilot) {
  Situation situation{question.task->layout(), question.cluster, flags.steps};
  if (pilot) {
    situation.judge = [&pilot](const std::string& name, const Recipe& recipe, double longest) {
      fmt::print(stderr, "trying {}\n", name);
      return pilot->of(name, recipe, longest);
    };
  }
  if (!question.knows_step) situation.cluster.world.compute.step_s = pilot->step_s();
  return situation;
}

void check(const PlanFlags& flags, const Question& question) {
  if (question.cluster.world.nodes < 2) fail("plan: one node has nobody to talk to; give --nodes");
  if (question.knows_step || flags.pilot > 0) return;
  fail("plan: say how long a step of {} takes with --step-ms, or let a pilot find out", flags.task);
}

std::vector<Estimate> look_at_all(const Planner& planner, const Question& question) {
  std::vector<Estimate> estimates;
  for (const auto& [name, method] : question.methods) estimates.push_back(planner.look(name, method));
  const long steps = planner.situation().steps;
  std::stable_sort(estimates.begin(), estimates.end(), [&](const Estimate& a, const Estimate& b) {
    const bool alike = a.steps.has_value() == b.steps.has_value();  // those that nobody can judge come last
    return alike ? a.time_s(steps) < b.time_s(steps) : a.steps.has_value();
  });
  return estimates;
}

// What theory makes of task and network: an order of methods, no number of steps.
nlohmann::ordered_json tell_theory(const Pilot& pilot, const Situation& situation, Account& account) {
  using theory::Way;
  const ProblemConstants constants = problem_constants(pilot);
  nlohmann::ordered_json document = {{"nodes", pilot.settings().nodes}, {"loss", pilot.last_loss()},
                                     {"slope", constants.slope},        {"noise", constants.noise},
                                     {"unlike", constants.unlike},      {"smoothness", constants.smoothness}};
  if (!(constants.noise > 0) || !(constants.smoothness > 0)) return document;
  const SimSettings& world = situation.cluster.world;
  const double ring = world.nodes < 3 ? 0 : (1 + 2 * std::cos(2 * std::numbers::pi / world.nodes)) / 3;
  const theory::Case given = constants.on(world.nodes, ring, 16);
  const theory::MessageCosts costs{world.network.between.latency_s,
                                   sizeof(float) * world.network.between.s_per_byte,
                                   static_cast<double>(situation.layout.size()), 3};
  std::vector<std::pair<double, std::string>> order;
  for (const auto& [way, name] : {std::pair{Way::gossip, "gossip on a ring"},
                                  {Way::local, "averages every 16 steps"},
                                  {Way::pga, "gossip with averages"}}) {
    const double step_s = world.compute.step_s + theory::talk_s(way, given, costs);
    order.emplace_back(settled_after(way, given) * step_s, name);
    document["transient_s"][name] = order.back().first;
  }
  std::sort(order.begin(), order.end());
  account.say(
      fmt::format("By the bounds of the Gossip-PGA paper this is the order to catch up with parallel SGD "
                  "here: {}, {}, {}.",
                  order[0].second, order[1].second, order[2].second));
  return document;
}

// The whole line, for what is a task here.
std::string command_of(const PlanFlags& flags, const Advice& advice, int nodes) {
  return fmt::format("tacit run --task '{}' -n {} --method {}{}{}", flags.task, nodes, advice.recipe,
                     advice.flags.empty() ? "" : " " + advice.flags,
                     flags.inner.empty() ? "" : fmt::format(" --inner '{}'", flags.inner));
}

// Prints what to do and hands back the same as fields of the document.
nlohmann::ordered_json tell_advice(const Planner& planner, std::vector<Estimate> estimates,
                                   const PlanFlags& flags, Account& account) {
  if (planner.situation().judge) {
    if (auto fitting = fit_recipe(planner, inner_of(flags))) estimates.push_back(std::move(*fitting));
  }
  const Advice advice = advise(planner, estimates);
  const std::string recipe = advice.recipe + (advice.flags.empty() ? "" : " " + advice.flags);
  account.say(fmt::format("Take {}: {}.", recipe, advice.reason));
  nlohmann::ordered_json fields = {{"recipe", advice.recipe},
                                   {"flags", advice.flags},
                                   {"faster", advice.faster},
                                   {"reason", advice.reason}};
  if (!flags.parameters) {
    fields["command"] = command_of(flags, advice, planner.situation().cluster.world.nodes);
    account.say(fields["command"].get<std::string>());
  }
  return fields;
}

void work(const PlanFlags& flags) {
  const ExitOnSignal all_along;
  const Question question = question_of(flags);
  check(flags, question);
  const std::optional<Pilot> pilot = trained_pilot(flags, question.cluster.world);
  const Planner planner(situation_of(flags, question, pilot));
  const std::vector<Estimate> estimates = look_at_all(planner, question);
  const Situation& situation = planner.situation();

  Account account("What would pay here", flags.json);
  account.head(fmt::format("{}, {} parameters, {}; a step computes {:.4g} ms",
                           flags.parameters ? "a model" : flags.task, situation.layout.size(),
                           cluster_text(situation.cluster), 1e3 * situation.cluster.world.compute.step_s));
  account.show(table_of(planner, estimates));
  account.say(legend_of(planner));
  nlohmann::ordered_json document = cli::json_of(planner, estimates);
  if (pilot) document["pilot"] = tell_theory(*pilot, situation, account);
  document["advice"] = tell_advice(planner, estimates, flags, account);
  for (const auto& [name, why] : question.left_out) {
    account.say(fmt::format("Without {}: {}", name, why));
    document["left_out"][name] = why;
  }
  for (const Chart& chart : charts_of(planner, question.methods, estimates)) account.draw(chart);
  account.finish(flags.out.empty()
                     ? fresh_folder("runs", "plan")
                     : given_folder(flags.out, flags.force ? Earlier::write_over : Earlier::respect),
                 document);
}

}  // namespace

Command plan_command(CLI::App& program) {
  CLI::App* app = program.add_subcommand("plan", "whether talking less would pay here, and which recipe");
  auto flags = std::make_shared<PlanFlags>();
  add_cluster_flags(*app, *flags);
  app->add_option("--pilot", flags->pilot,
                  "steps of the task to take here first, for how noisy and uneven it is and how long a step "
                  "takes; 0: none")
      ->capture_default_str()
      ->check(AtLeast(0));
  app->add_option("--seed", flags->seed, "of the pilot")->capture_default_str()->check(AtLeast(0));
  app->add_option("--out", flags->out, "folder to write to; otherwise a fresh one under runs/");
  app->add_flag("--force", flags->force, "write over what is in --out");
  return {app, [flags] { work(*flags); }};
}

}  // namespace tacit::cli
