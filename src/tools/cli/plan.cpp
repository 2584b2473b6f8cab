#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <chrono>
#include <cmath>
#include <numbers>

#include "base/error.h"
#include "base/text.h"
#include "cli/cluster.h"
#include "cli/command.h"
#include "cli/flags.h"
#include "cli/signals.h"
#include "planner/pilot.h"
#include "planner/planner.h"
#include "report/chart.h"
#include "runner/table.h"

namespace tacit::cli {
namespace {

using Methods = std::vector<std::pair<std::string, Method>>;

constexpr std::size_t max_chart_lines = 6;  // per chart, in addition to the baselines
constexpr int max_pilot_nodes = 16;
constexpr int max_chart_nodes = 10'000;
constexpr std::chrono::milliseconds max_simulation_time{100};

// Returns a range such as "1000-1043", or a prediction such as "~1200".
std::string steps_text(const Estimate& estimate, long baseline_steps) {
  const auto steps = static_cast<double>(baseline_steps);
  if (!estimate.steps) return fmt::format("~{:.0f}", steps * estimate.traffic.step_ratio);
  const auto bound = [&](double factor) {
    return std::isinf(factor) ? "?" : fmt::format("{:.0f}", steps * factor);
  };
  const std::string low = bound(estimate.steps->low), high = bound(estimate.steps->high);
  return low == high ? low : low + "-" + high;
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
          estimate.faster_range ? estimate.faster_range->text() : "?"};
}

// Returns the time to reach parallel SGD's loss at each bandwidth, with marks at the break-even points.
Series time_vs_bandwidth(const Planner& planner, const Method& method, const Estimate& estimate) {
  Series series{estimate.name, {}, {}};
  const auto steps = static_cast<double>(planner.scenario().steps);
  const auto time_at = [&](double gbit_per_s) {
    return steps * planner.progress_s(estimate, method, gbit_per_s);
  };
  for (const double gbit_per_s : bandwidths()) {
    series.x.push_back(gbit_per_s);
    series.y.push_back(time_at(gbit_per_s));
  }
  if (!estimate.faster_range) return series;
  for (const double break_even : {estimate.faster_range->from, estimate.faster_range->to}) {
    if (!(break_even > 0) || std::isinf(break_even)) continue;
    series.marks.push_back({break_even, time_at(break_even),
                            fmt::format("{} is faster {}", estimate.name, estimate.faster_range->text())});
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
double step_time_on(const Planner& planner, const Method& method, int nodes) {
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
  set_if_finite(document, "predicted_steps", estimate.traffic.step_ratio * static_cast<double>(steps));
  if (estimate.steps) {
    set_if_finite(document, "steps_min", estimate.steps->low * static_cast<double>(steps));
    set_if_finite(document, "steps_max", estimate.steps->high * static_cast<double>(steps));
  }
  if (estimate.traffic.message) document["choice"] = choice_json(estimate.traffic);
  if (!estimate.arguments.empty()) document["arguments"] = estimate.arguments;
  if (estimate.faster_range && !estimate.faster_range->empty()) {
    document["faster_from_gbit_per_s"] = estimate.faster_range->from;
    set_if_finite(document, "faster_to_gbit_per_s", estimate.faster_range->to);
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
  const std::string target = fmt::format("the loss of parallel SGD after {} steps", planner.scenario().steps);
  if (!planner.scenario().estimate_steps) {
    return fmt::format(
        "steps and s: needed to reach {} (~: predicted from the period, delay and message size), assuming "
        "that one machine must process as many samples as the cluster; faster: bandwidths at which the "
        "method beats tuned parallel SGD",
        target);
  }
  return fmt::format(
      "steps: needed to reach {}, predicted from short pilot runs (~: not tried, because its steps are no "
      "faster here, and predicted from the period, delay and message size); s: worst-case time to that loss; "
      "faster: bandwidths at which the method beats tuned "
      "parallel SGD",
      target);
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
    const Method& method = std::find_if(methods.begin(), methods.end(), is_estimated)->second;
    by_bandwidth.push_back(time_vs_bandwidth(planner, method, estimate));
    by_nodes.push_back(
        step_time_vs_nodes(estimate.name, [&](int nodes) { return step_time_on(planner, method, nodes); }));
  }
  by_bandwidth.push_back(alone);
  return {{"Time to equal loss", "link bandwidth per node, Gbit/s", "s", true, {{"", by_bandwidth}}, true},
          {"Step time by node count", "nodes", "ms", true, {{"", by_nodes}}, true}};
}

struct PlanFlags : ClusterFlags {
  long pilot = 200, seed = 0;
};

Spec inner_optimizer_spec(const PlanFlags& flags) {
  return flags.inner.empty() ? Recipe{}.inner : parse_spec(flags.inner);
}

std::optional<Pilot> run_pilot(const PlanFlags& flags, const SimSettings& backend) {
  if (flags.pilot == 0 || flags.parameters) return std::nullopt;
  // A large cluster is scaled down to fewer nodes in whole hosts.
  const int per_host = backend.network.nodes_per_host;
  const int nodes =
      backend.nodes <= max_pilot_nodes ? backend.nodes : std::max(1, max_pilot_nodes / per_host) * per_host;
  fmt::print(stderr, "pilot: {} steps of {} on {} nodes\n", flags.pilot, flags.task, nodes);
  const PilotSettings settings{flags.task, nodes, flags.pilot, inner_optimizer_spec(flags), flags.seed};
  return std::make_optional<Pilot>(settings, stop_flag());
}

Scenario make_scenario(const PlanFlags& flags, const ClusterSetup& setup, const std::optional<Pilot>& pilot) {
  Scenario scenario{setup.task->layout(), setup.cluster, flags.steps};
  if (!setup.has_step_time) scenario.cluster.backend.compute.step_s = pilot->step_s();
  if (pilot) {
    scenario.estimate_steps = [&pilot, cluster = scenario.cluster.backend](
                                  const std::string& name, const Recipe& recipe, double max_ratio) {
      fmt::print(stderr, "trying {}\n", name);
      return pilot->estimate_steps(recipe, max_ratio, cluster);
    };
    // The pilot may have fewer nodes than the cluster. At best, the cluster needs proportionally fewer steps.
    StepRatio alone = pilot->estimate_steps_on(one_machine_of(setup.cluster).backend.nodes);
    alone.high *= static_cast<double>(setup.cluster.backend.nodes) / pilot->settings().nodes;
    scenario.one_machine_steps = alone;
  }
  return scenario;
}

std::vector<Estimate> estimate_all(const Planner& planner, const ClusterSetup& setup) {
  std::vector<Estimate> estimates;
  for (const auto& [name, method] : setup.methods) estimates.push_back(planner.evaluate(name, method));
  const long steps = planner.scenario().steps;
  std::stable_sort(estimates.begin(), estimates.end(), [&](const Estimate& a, const Estimate& b) {
    const bool same_kind = a.steps.has_value() == b.steps.has_value();  // unknown step counts sort last
    return same_kind ? a.time_s(steps) < b.time_s(steps) : a.steps.has_value();
  });
  return estimates;
}

// Prints the order of methods implied by the convergence bounds, which do not predict step counts. Returns
// the pilot's measurements as JSON.
Json report_theory(const Pilot& pilot, const Scenario& scenario, CommandOutput& output) {
  using theory::Algorithm;
  const ProblemConstants constants = problem_constants(pilot);
  Json document = {{"nodes", pilot.settings().nodes},          {"loss", pilot.last_loss()},
                   {"grad_norm_sq", constants.grad_norm_sq},   {"noise", constants.noise},
                   {"heterogeneity", constants.heterogeneity}, {"smoothness", constants.smoothness}};
  if (!(constants.noise > 0) || !(constants.smoothness > 0)) return document;
  const SimSettings& backend = scenario.cluster.backend;
  const double ring = backend.nodes < 3 ? 0 : (1 + 2 * std::cos(2 * std::numbers::pi / backend.nodes)) / 3;
  const theory::Setting setting = constants.to_setting(backend.nodes, ring, 16);
  const theory::MessageCosts costs{backend.network.inter_host.latency_s,
                                   sizeof(float) * backend.network.inter_host.s_per_byte,
                                   static_cast<double>(scenario.layout.size()), 3};
  std::vector<std::pair<double, std::string>> order;
  for (const auto& [algorithm, name] : {std::pair{Algorithm::gossip, "gossip on a ring"},
                                        {Algorithm::local, "averaging every 16 steps"},
                                        {Algorithm::pga, "gossip with averaging"}}) {
    const double step_s = backend.compute.step_s + theory::comm_s(algorithm, setting, costs);
    order.emplace_back(transient_steps_from_bound(algorithm, setting) * step_s, name);
    document["transient_s"][name] = order.back().first;
  }
  std::sort(order.begin(), order.end());
  output.add_text(
      fmt::format("By the bounds in the Gossip-PGA paper, the methods catch up with parallel SGD in this "
                  "order: {}, {}, {}.",
                  order[0].second, order[1].second, order[2].second));
  return document;
}

// Prints the recommendation and returns it as JSON.
Json report_recommendation(const Planner& planner, std::vector<Estimate> estimates, const PlanFlags& flags,
                           CommandOutput& output) {
  if (planner.scenario().estimate_steps) {
    if (auto tuned = tune_recipe(planner, inner_optimizer_spec(flags)))
      estimates.push_back(std::move(*tuned));
  }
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

void execute(const PlanFlags& flags) {
  const ExitOnSignal exit_on_signal;
  const ClusterSetup setup = resolve_cluster_flags(flags);
  if (setup.cluster.backend.nodes < 2) fail("plan: at least two nodes are required; set --nodes");
  if (!setup.has_step_time && flags.pilot == 0)
    fail("plan: the step time of {} is unknown; set --step-ms, or use --pilot to measure it", flags.task);
  const std::optional<Pilot> pilot = run_pilot(flags, setup.cluster.backend);
  const Planner planner(make_scenario(flags, setup, pilot));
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
  if (pilot) document["pilot"] = report_theory(*pilot, scenario, output);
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
  auto [app, flags] =
      add_command<PlanFlags>(program, "plan", "Predict which recipe is fastest on a given network", execute);
  add_cluster_flags(app, flags);
  app.add_option("--pilot", flags.pilot,
                 "Steps of a local pilot run that measures gradient noise, heterogeneity and step time; 0 "
                 "disables it")
      ->capture_default_str()
      ->check(at_least(0));
  app.add_option("--seed", flags.seed, "Random seed of the pilot run")
      ->capture_default_str()
      ->check(at_least(0));
  app.add_option("--out", flags.out, "Output directory (default: a new directory under runs/)");
  app.add_flag("--force", flags.force, "Overwrite the contents of --out");
}

}  // namespace tacit::cli
