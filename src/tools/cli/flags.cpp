#include "cli/flags.h"

#include <CLI/CLI.hpp>
#include <algorithm>
#include <filesystem>

#include "base/error.h"
#include "base/text.h"
#include "method/adjust.h"
#include "session/host.h"

namespace tacit::cli {
namespace {

void add_recipe_flags(CLI::App& app, RunFlags& flags) {
  const std::string group =
      "Recipe keys (override the method; the defaults shown apply if the method does not set them)";
  for (const RecipeKey& key : recipe_keys()) {
    const std::string name(key.name);
    if (name == "description") continue;
    std::string dashed = name;
    std::replace(dashed.begin(), dashed.end(), '_', '-');
    const std::string flag_names = dashed == name ? "--" + name : fmt::format("--{},--{}", name, dashed);
    app.add_option_function<std::string>(
           flag_names, [&flags, name](const std::string& text) { flags.recipe[name] = text; },
           std::string(key.help))
        ->default_str(get(Recipe{}, key))
        ->group(group);
  }
  app.add_option("--lr", flags.lr, "Learning rate of the inner optimizer")->group(group);
  app.add_option("--period", flags.period, "Shorthand for --schedule 'every(PERIOD)'")->group(group);
}

}  // namespace

void add_run_flags(CLI::App& app, RunFlags& flags) {
  app.add_option("--task", flags.task, "Training task (see tacit list tasks)")->capture_default_str();
  app.add_option("--backend", flags.backend, "Communication backend (see tacit list backends)")
      ->default_str("sim(nodes=16); mpi or tcp under a launcher");
  app.add_option("-n,--nodes", flags.nodes, "Number of nodes (overrides the backend spec)");
  app.add_option("--rank", flags.rank, "Rank of this process, without a launcher (tcp backend)");
  app.add_option("--min-ranks", flags.min_ranks,
                 "Minimum number of ranks needed to continue after a failure; 0 disables fault tolerance. "
                 "Default: a majority for "
                 "three or more ranks started manually or by tacit launch, and for sim and threads");
  app.add_option("--master", flags.master, "HOST[:PORT] of rank 0, without a launcher (tcp backend)");
  auto* const steps = app.add_option("--steps", flags.options.steps, "Number of local steps per node")
                          ->capture_default_str()
                          ->check(AtLeast(1));
  app.add_option("--epochs", flags.options.epochs, "Number of passes over the data, instead of --steps")
      ->excludes(steps)
      ->check(AboveZero());
  app.add_option("--log-every", flags.options.log_every,
                 "Steps between log records; 0 means about 100 records per run")
      ->capture_default_str()
      ->check(AtLeast(0));
  app.add_option("--eval-every", flags.options.eval_every,
                 "Log records between evaluations of the averaged model; 0 means only at the end")
      ->capture_default_str()
      ->check(AtLeast(0));
  app.add_option("--until", flags.until, "Stop at a target, such as loss=0.2 or accuracy=0.9");
  app.add_option("--out", flags.out, "Output directory (default: a new directory under runs/)");
  app.add_flag("--force", flags.force, "Overwrite a finished run in --out");
  app.add_flag("--dry-run", flags.dry_run, "Print the memory and communication cost without training");
  app.add_flag("--json", flags.json, "Print the result as JSON");
  add_recipe_flags(app, flags);
}

Recipe resolve_recipe(const RunFlags& flags, const std::string& method) {
  Recipe recipe = load_recipe(method);
  for (const auto& [key, text] : flags.recipe) set(recipe, key, text);
  if (flags.period) set(recipe, "schedule", fmt::format("every({})", *flags.period));
  if (flags.lr) adjust(recipe, "lr", *flags.lr);
  return recipe;
}

RunOptions resolve_options(const RunFlags& flags) {
  RunOptions options = flags.options;
  if (!flags.until.empty()) options.until = parse_target(flags.until);
  return options;
}

std::string method_name(const std::string& method) {
  return method.ends_with(".toml") ? std::filesystem::path(method).stem().string() : method;
}

void warn(const RunInfo& info) {
  for (const std::string& warning : info.warnings) {
    fmt::print(stderr, "warning: {}: {}\n", info.name, warning);
  }
}

void warn(const Summary& summary) {
  const std::string text = divergence_warning(summary);
  if (!text.empty()) fmt::print(stderr, "warning: {}: {}\n", summary.info.name, text);
}

namespace {

constexpr const char* default_backend = "sim(nodes=16)";

void reject_single_process_backend(const Spec& backend, const Identity& identity) {
  if (identity.size == 1 || (backend.name != "sim" && backend.name != "threads")) return;
  fail(
      "backend: {} runs in a single process, but {} started {} processes, which would train independently; "
      "use --backend {}, or start one process",
      backend.name, identity.launcher, identity.size, default_backend_for(identity));
}

void set_master(Spec& backend, const std::string& text) {
  const HostPort master = parse_host_port("master", text);
  set_backend_argument(backend, "master", Value(master.host));
  if (master.port) set_backend_argument(backend, "port", Value(static_cast<std::int64_t>(*master.port)));
}

}  // namespace

std::string resolve_backend(const RunFlags& flags) {
  const bool manual_start = flags.rank || !flags.master.empty();
  const Identity identity = manual_start ? Identity{} : resolve_identity({}, process_environment(), false);
  const std::string default_spec =
      manual_start || identity.size > 1 ? default_backend_for(identity) : default_backend;
  Spec backend = parse_spec(flags.backend.empty() ? default_spec : flags.backend);
  reject_single_process_backend(backend, identity);
  if (flags.nodes) set_backend_argument(backend, "nodes", Value(static_cast<std::int64_t>(*flags.nodes)));
  if (flags.rank) set_backend_argument(backend, "rank", Value(static_cast<std::int64_t>(*flags.rank)));
  if (flags.min_ranks)
    set_backend_argument(backend, "min_ranks", Value(static_cast<std::int64_t>(*flags.min_ranks)));
  if (!flags.master.empty()) set_master(backend, flags.master);
  return print(backend);
}

void require_single_process(const std::string& command, const std::string& backend) {
  const std::string name = parse_spec(backend).name;
  if (name != "sim" && name != "threads") {
    fail(
        "{} runs in a single process and does not support backend {}; use sim, or compare the methods "
        "directly with tacit compare",
        command, name);
  }
  const Identity identity = resolve_identity({}, process_environment(), false);
  if (identity.size == 1) return;
  fail("{} runs in a single process, but {} started {} processes; start it without a launcher", command,
       identity.launcher, identity.size);
}

}  // namespace tacit::cli
