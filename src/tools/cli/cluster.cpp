#include "cli/cluster.h"

#include <fmt/core.h>

#include <algorithm>
#include <cmath>

#include "base/error.h"
#include "method/recipe.h"
#include "optimizers/optimizers.h"
#include "planner/network_profile.h"
#include "simulator/backends.h"

namespace tacit::cli {
namespace {

// Returns the spec of a task with this many parameters, in a roughly square matrix for low-rank codecs.
std::string synthetic_task_spec(double parameters) {
  const double rows = std::max(1.0, std::floor(std::sqrt(parameters)));
  return fmt::format("quadratic(dim={:.0f}, rows={:.0f})", rows * std::ceil(parameters / rows), rows);
}

SimSettings resolve_sim_settings(const ClusterFlags& flags, const ParsedSpec& backend) {
  if (backend.name != "sim") {
    fail(
        "backend: {} is not a simulated network; use sim(...), or --network FILE with the output of "
        "tacit-bench net --json FILE",
        backend.name);
  }
  Args args(backend);
  SimSettings settings = parse_sim_settings(args);
  args.reject_unused();
  if (settings.compute.measured)
    fail("backend: the step time cannot be measured because this command does not train; set step_ms");
  if (!flags.network.empty()) {
    const NetworkProfile profile = read_network_profile(flags.network);
    settings.network = to_network_model(profile);
    if (!backends().has_argument(backend, "nodes")) settings.nodes = static_cast<int>(profile.hosts.size());
  }
  if (flags.nodes) settings.nodes = *flags.nodes;
  NetworkModel& network = settings.network;
  if (flags.gbit_per_s) {  // overrides the measurements
    network.all_reduce_link.reset();
    network.inter_host.transfer_times.clear();
    network.inter_host.s_per_byte = 8e-9 / *flags.gbit_per_s;
  }
  if (flags.latency_us) {
    network.inter_host.latency_s = 1e-6 * *flags.latency_us;
    if (network.all_reduce_link) network.all_reduce_link->latency_s = network.inter_host.latency_s;
  }
  if (flags.step_ms) settings.compute.step_s = 1e-3 * *flags.step_ms;
  // A built-in task runs on the CPU, and any other model most likely on a GPU.
  const double gpu_gb_per_s = flags.gpu_gb_per_s.value_or(flags.parameters ? default_gpu_gb_per_s : 0);
  settings.compute.gpu_s_per_byte = gpu_gb_per_s > 0 ? 1e-9 / gpu_gb_per_s : 0;
  return settings;
}

void add_methods(const ClusterFlags& flags, ClusterSetup& setup) {
  std::vector<std::string> names = flags.recipes;
  if (names.empty()) {
    for (const BuiltinRecipe& recipe : library()) names.emplace_back(recipe.name);
  }
  // An invalid flag is an error, and no reason to skip each recipe.
  if (!flags.inner.empty()) (void)inner_optimizers().make(flags.inner);
  for (const std::string& name : names) {
    try {
      Recipe recipe = load_recipe(name);
      if (!flags.inner.empty()) recipe.inner = parse_spec(flags.inner);
      MethodConfig method = make_method(recipe);
      check(method, setup.task->traits(), setup.cluster.backend.nodes);
      setup.methods.emplace_back(name, std::move(method));
    } catch (const RuntimeError& error) {
      if (!flags.recipes.empty()) throw;
      setup.skipped[name] = error.what();
    }
  }
}

}  // namespace

void add_cluster_flags(CLI::App& app, ClusterFlags& flags) {
  app.add_option("recipes", flags.recipes,
                 "Methods as for `tacit run --method` (default: all recipes that apply)");
  auto* const task =
      app.add_option("--task", flags.task, "Training task (see tacit list tasks)")->capture_default_str();
  app.add_option("--parameters", flags.parameters, "Parameter count of your own model, instead of --task")
      ->check(CLI::Range(1.0, 5e11).description(""))
      ->excludes(task);
  app.add_option("-n,--nodes", flags.nodes, "Number of nodes (default: as in --network, otherwise 16)")
      ->check(at_least(1));
  app.add_option("--network", flags.network, "Network measurements written by `tacit-bench net --json FILE`");
  app.add_option("--gbit", flags.gbit_per_s, "Link bandwidth per node in Gbit/s")->check(above_zero());
  app.add_option("--latency-us", flags.latency_us, "Latency between hosts in microseconds")
      ->check(at_least(0));
  app.add_option("--step-ms", flags.step_ms,
                 "Milliseconds that one node computes per step, on its part of the batch (required)")
      ->check(at_least(0));
  app.add_option(
         "--gpu-gb-per-s", flags.gpu_gb_per_s,
         fmt::format("Memory bandwidth of the GPU that runs auto, from `python -m tacit.selftest`, or 0 for "
                     "a CPU (default: {:g} with --parameters, otherwise 0)",
                     default_gpu_gb_per_s))
      ->check(at_least(0));
  app.add_option("--backend", flags.backend,
                 "Full sim(...) spec, including nodes per host and stragglers (see tacit list backends)")
      ->capture_default_str();
  app.add_option("--inner", flags.inner, "Inner optimizer for all recipes, such as 'adamw(lr=0.001)'");
  app.add_option("--steps", flags.steps, "Number of local steps per node")
      ->capture_default_str()
      ->check(at_least(1));
  app.add_flag("--json", flags.json, "Print the result as JSON");
}

ClusterSetup resolve_cluster_flags(const ClusterFlags& flags) {
  ClusterSetup setup;
  const ParsedSpec backend = parse_spec(flags.backend);
  setup.cluster.backend = resolve_sim_settings(flags, backend);
  setup.task = tasks().make(flags.parameters ? synthetic_task_spec(*flags.parameters) : flags.task);
  setup.cluster.overlap_gradients = flags.parameters || setup.task->reports_gradient_progress();
  add_methods(flags, setup);
  if (!flags.step_ms && !backends().has_argument(backend, "step_ms"))
    fail("plan: set --step-ms, the milliseconds that one node computes in a step");
  return setup;
}

std::string cluster_text(const Cluster& cluster) {
  const auto& [inter_host, intra_host, nodes_per_host, all_reduce_link, all_reduce] = cluster.backend.network;
  std::string text = fmt::format("{} nodes, links of {:.4g} Gbit/s and {:.4g} us", cluster.backend.nodes,
                                 8e-9 / inter_host.s_per_byte, 1e6 * inter_host.latency_s);
  if (nodes_per_host > 1) {
    text += fmt::format("; {} nodes per host, connected at {:.4g} Gbit/s and {:.4g} us", nodes_per_host,
                        8e-9 / intra_host.s_per_byte, 1e6 * intra_host.latency_s);
  }
  const ComputeModel& compute = cluster.backend.compute;
  if (compute.stragglers > 0) {
    text += fmt::format("; {:.3g} % of steps take {:.3g} times as long", 100 * compute.stragglers,
                        compute.slowdown);
  }
  return text;
}

}  // namespace tacit::cli
