#include "cli/cluster.h"

#include <fmt/core.h>

#include <CLI/CLI.hpp>
#include <algorithm>
#include <cmath>

#include "base/error.h"
#include "cli/flags.h"
#include "forecast/survey_file.h"
#include "method/adjust.h"
#include "method/method.h"
#include "method/recipe.h"

namespace tacit::cli {
namespace {

// Returns the spec of a task with this many parameters, in a roughly square matrix for low-rank codecs.
std::string task_of(double parameters) {
  const double rows = std::max(1.0, std::floor(std::sqrt(parameters)));
  return fmt::format("quadratic(dim={:.0f}, rows={:.0f})", rows * std::ceil(parameters / rows), rows);
}

SimSettings settings_of(const ClusterFlags& flags, const Spelled& world) {
  if (world.name != "sim") {
    fail(
        "backend: {} is not a simulated network; use sim(...), or --network FILE with the output of tacit bench net --json FILE",
        world.name);
  }
  Args args(world);
  SimSettings settings = sim_settings(args);
  args.done();
  if (settings.compute.measured) fail("backend: the step time cannot be measured because this command does not train; set step_ms");
  if (!flags.network.empty()) {
    const Survey survey = read_survey(flags.network);
    settings.network = fabric_of(survey);
    if (!given_in_world(world, "nodes")) settings.nodes = static_cast<int>(survey.hosts.size());
  }
  if (flags.nodes) settings.nodes = *flags.nodes;
  Fabric& network = settings.network;
  if (flags.gbit_per_s) {  // overrides the measurements
    network.averages.reset();
    network.between.transfer_times.clear();
    network.between.s_per_byte = 8e-9 / *flags.gbit_per_s;
  }
  if (flags.latency_us) {
    network.between.latency_s = 1e-6 * *flags.latency_us;
    if (network.averages) network.averages->latency_s = network.between.latency_s;
  }
  if (flags.step_ms) settings.compute.step_s = 1e-3 * *flags.step_ms;
  return settings;
}

void add_methods(const ClusterFlags& flags, Question& question) {
  std::vector<std::string> names = flags.recipes;
  if (names.empty()) {
    for (const LibraryRecipe& recipe : library()) names.emplace_back(recipe.name);
  }
  for (const std::string& name : names) {
    Recipe recipe = load_recipe(name);
    if (!flags.inner.empty()) recipe.inner = parse_spelled(flags.inner);
    Method method = make_method(recipe);
    try {
      check(method, question.task->traits(), question.cluster.world.nodes);
      question.methods.emplace_back(name, std::move(method));
    } catch (const Error& error) {
      if (!flags.recipes.empty()) throw;
      question.left_out[name] = error.what();
    }
  }
}

}  // namespace

void add_cluster_flags(CLI::App& app, ClusterFlags& flags) {
  app.add_option("recipes", flags.recipes, "Recipe names (see tacit list recipes) or TOML files (default: all that apply)");
  auto* const task =
      app.add_option("--task", flags.task, "Training task (see tacit list tasks)")->capture_default_str();
  app.add_option("--parameters", flags.parameters,
                 "Parameter count of your own model, instead of --task; requires --step-ms")
      ->check(AtLeast(1))
      ->excludes(task);
  app.add_option("-n,--nodes", flags.nodes, "Number of nodes (default: as in --network, otherwise 16)")
      ->check(AtLeast(1));
  app.add_option("--network", flags.network, "Network measurements written by `tacit bench net --json FILE`");
  app.add_option("--gbit", flags.gbit_per_s, "Link bandwidth per node in Gbit/s")->check(AboveZero());
  app.add_option("--latency-us", flags.latency_us, "Latency between hosts in microseconds")->check(AtLeast(0));
  app.add_option("--step-ms", flags.step_ms, "Compute time of a local step in milliseconds")->check(AtLeast(0));
  app.add_option(
         "--backend", flags.world,
         "Full sim(...) spec, including nodes per host and stragglers (see tacit list backends)")
      ->capture_default_str();
  app.add_option("--inner", flags.inner, "Inner optimizer for all recipes, such as 'adamw(lr=0.001)'");
  app.add_option("--steps", flags.steps, "Number of local steps per node")
      ->capture_default_str()
      ->check(AtLeast(1));
  app.add_flag("--json", flags.json, "Print the result as JSON");
}

Question question_of(const ClusterFlags& flags) {
  Question question;
  const Spelled world = parse_spelled(flags.world);
  question.cluster.world = settings_of(flags, world);
  question.task = tasks().make(flags.parameters ? task_of(*flags.parameters) : flags.task);
  question.cluster.early = flags.parameters || question.task->tells_gradients();
  question.knows_step = flags.step_ms || given_in_world(world, "step_ms");
  if (flags.parameters && !question.knows_step)
    fail("--parameters requires --step-ms, the compute time of one step");
  add_methods(flags, question);
  return question;
}

std::string cluster_text(const Cluster& cluster) {
  const auto& [between, inside, host, averages, all_reduce] = cluster.world.network;
  std::string text = fmt::format("{} nodes, links of {:.4g} Gbit/s and {:.4g} us", cluster.world.nodes,
                                 8e-9 / between.s_per_byte, 1e6 * between.latency_s);
  if (host > 1) {
    text += fmt::format("; {} nodes per host, connected at {:.4g} Gbit/s and {:.4g} us", host, 8e-9 / inside.s_per_byte,
                        1e6 * inside.latency_s);
  }
  const Compute& compute = cluster.world.compute;
  if (compute.stragglers > 0) {
    text += fmt::format("; {:.3g} % of steps take {:.3g} times as long", 100 * compute.stragglers,
                        compute.slowdown);
  }
  return text;
}

}  // namespace tacit::cli
