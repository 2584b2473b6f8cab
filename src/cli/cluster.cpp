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

// A task of that size, with about as many rows as columns for codecs that see matrices.
std::string task_of(double parameters) {
  const double rows = std::max(1.0, std::floor(std::sqrt(parameters)));
  return fmt::format("quadratic(dim={:.0f}, rows={:.0f})", rows * std::ceil(parameters / rows), rows);
}

SimSettings settings_of(const ClusterFlags& flags, const Spelled& world) {
  if (world.name != "sim") {
    fail(
        "world: {} is no model of a network; give sim(...), or --network FILE, which tacit bench net --json "
        "FILE writes",
        world.name);
  }
  Args args(world);
  SimSettings settings = sim_settings(args);
  args.done();
  if (settings.compute.measured) fail("world: nothing is computed here that could be measured; give step_ms");
  if (!flags.network.empty()) {
    const Survey survey = read_survey(flags.network);
    settings.network = fabric_of(survey);
    if (!given_in_world(world, "nodes")) settings.nodes = static_cast<int>(survey.hosts.size());
  }
  if (flags.nodes) settings.nodes = *flags.nodes;
  Fabric& network = settings.network;
  if (flags.gbit_per_s) {  // no longer what was measured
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
  app.add_option("recipes", flags.recipes, "names (tacit list recipes) or files.toml; default: all that fit");
  auto* const task =
      app.add_option("--task", flags.task, "what is to be learnt (tacit list tasks)")->capture_default_str();
  app.add_option("--parameters", flags.parameters,
                 "of a model of your own, in place of a task; needs --step-ms")
      ->check(AtLeast(1))
      ->excludes(task);
  app.add_option("-n,--nodes", flags.nodes, "default: as many as --network was measured with, else 16")
      ->check(AtLeast(1));
  app.add_option("--network", flags.network, "what `tacit bench net --json FILE` has measured");
  app.add_option("--gbit", flags.gbit_per_s, "speed of each node's link in Gbit/s")->check(AboveZero());
  app.add_option("--latency-us", flags.latency_us, "of a message between hosts")->check(AtLeast(0));
  app.add_option("--step-ms", flags.step_ms, "arithmetic of a local step")->check(AtLeast(0));
  app.add_option(
         "--world", flags.world,
         "all of it at once, also hosts of several nodes and stragglers: sim(...), see tacit list worlds")
      ->capture_default_str();
  app.add_option("--inner", flags.inner, "optimizer of all recipes, as in 'adamw(rate=0.001)'");
  app.add_option("--steps", flags.steps, "local steps of every node")
      ->capture_default_str()
      ->check(AtLeast(1));
  app.add_flag("--json", flags.json, "one JSON document on standard output");
}

Question question_of(const ClusterFlags& flags) {
  Question question;
  const Spelled world = parse_spelled(flags.world);
  question.cluster.world = settings_of(flags, world);
  question.task = tasks().make(flags.parameters ? task_of(*flags.parameters) : flags.task);
  question.cluster.early = flags.parameters || question.task->tells_gradients();
  question.knows_step = flags.step_ms || given_in_world(world, "step_ms");
  if (flags.parameters && !question.knows_step)
    fail("say how long a step of your model takes with --step-ms");
  add_methods(flags, question);
  return question;
}

std::string cluster_text(const Cluster& cluster) {
  const auto& [between, inside, host, averages, all_reduce] = cluster.world.network;
  std::string text = fmt::format("{} nodes, links of {:.4g} Gbit/s and {:.4g} us", cluster.world.nodes,
                                 8e-9 / between.s_per_byte, 1e6 * between.latency_s);
  if (host > 1) {
    text += fmt::format("; {} a host, {:.4g} Gbit/s and {:.4g} us there", host, 8e-9 / inside.s_per_byte,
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
