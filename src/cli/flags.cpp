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
  const std::string group = "Recipe keys (override the method; the defaults shown apply if the method does not set them)";
  for (const RecipeKey& key : recipe_keys()) {
    const std::string name(key.name);
    if (name == "description") continue;
    std::string dashed = name;
    std::replace(dashed.begin(), dashed.end(), '_', '-');
    const std::string spelled = dashed == name ? "--" + name : fmt::format("--{},--{}", name, dashed);
    app.add_option_function<std::string>(
           spelled, [&flags, name](const std::string& text) { flags.recipe[name] = text; },
           std::string(key.help))
        ->default_str(get(Recipe{}, key))
        ->group(group);
  }
  app.add_option("--lr", flags.rate, "Learning rate of the inner optimizer")->group(group);
  app.add_option("--period", flags.period, "Shorthand for --schedule 'every(PERIOD)'")->group(group);
}

}  // namespace

void add_run_flags(CLI::App& app, RunFlags& flags) {
  app.add_option("--task", flags.task, "Training task (see tacit list tasks)")->capture_default_str();
  app.add_option("--backend", flags.world, "Communication backend (see tacit list backends)")
      ->default_str("sim(nodes=16); mpi or tcp under a launcher");
  app.add_option("-n,--nodes", flags.nodes, "Number of nodes (overrides the backend spec)");
  app.add_option("--rank", flags.rank, "Rank of this process, without a launcher (tcp backend)");
  app.add_option(
      "--min-ranks", flags.least,
      "Minimum number of ranks needed to continue after a failure; 0 means all. Default: a majority for three or more ranks started manually or by tacit launch, and for sim and threads");
  app.add_option("--master", flags.master,
                 "HOST[:PORT] of rank 0, without a launcher (tcp backend)");
  auto* const steps = app.add_option("--steps", flags.options.steps, "Number of local steps per node")
                          ->capture_default_str()
                          ->check(AtLeast(1));
  app.add_option("--epochs", flags.options.epochs, "Number of passes over the data, instead of --steps")
      ->excludes(steps)
      ->check(AboveZero());
  app.add_option("--log-every", flags.options.sample, "Steps between log records; 0 means about 100 records per run")
      ->capture_default_str()
      ->check(AtLeast(0));
  app.add_option("--eval-every", flags.options.evaluate,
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

Recipe recipe_of(const RunFlags& flags, const std::string& method) {
  Recipe recipe = load_recipe(method);
  for (const auto& [key, text] : flags.recipe) set(recipe, key, text);
  if (flags.period) set(recipe, "schedule", fmt::format("every({})", *flags.period));
  if (flags.rate) adjust(recipe, "lr", *flags.rate);
  return recipe;
}

RunOptions options_of(const RunFlags& flags) {
  RunOptions options = flags.options;
  if (!flags.until.empty()) options.until = parse_goal(flags.until);
  return options;
}

std::string name_of_method(const std::string& method) {
  return method.ends_with(".toml") ? std::filesystem::path(method).stem().string() : method;
}

void warn(const RunInfo& info) {
  for (const std::string& warning : info.warnings) {
    fmt::print(stderr, "warning: {}: {}\n", info.name, warning);
  }
}

void warn(const Summary& summary) {
  const std::string text = remark(summary);
  if (!text.empty()) fmt::print(stderr, "warning: {}: {}\n", summary.info.name, text);
}

namespace {

constexpr const char* alone = "sim(nodes=16)";

void refuse_worlds_of_one(const Spelled& world, const Identity& identity) {
  if (identity.size == 1 || (world.name != "sim" && world.name != "threads")) return;
  fail(
      "backend: {} runs in a single process, but {} started {} processes, which would train independently; use --backend {}, or start one process",
      world.name, identity.family, identity.size, world_under(identity));
}

void set_master(Spelled& world, const std::string& text) {
  const HostPort master = parse_host_port("master", text);
  set_in_world(world, "master", Value(master.host));
  if (master.port) set_in_world(world, "port", Value(static_cast<std::int64_t>(*master.port)));
}

}  // namespace

std::string world_of(const RunFlags& flags) {
  const bool by_hand = flags.rank || !flags.master.empty();
  const Identity identity = by_hand ? Identity{} : identify({}, process_environment(), false);
  const std::string called_for = by_hand || identity.size > 1 ? world_under(identity) : alone;
  Spelled world = parse_spelled(flags.world.empty() ? called_for : flags.world);
  refuse_worlds_of_one(world, identity);
  if (flags.nodes) set_in_world(world, "nodes", Value(static_cast<std::int64_t>(*flags.nodes)));
  if (flags.rank) set_in_world(world, "rank", Value(static_cast<std::int64_t>(*flags.rank)));
  if (flags.least) set_in_world(world, "min_ranks", Value(static_cast<std::int64_t>(*flags.least)));
  if (!flags.master.empty()) set_master(world, flags.master);
  return print(world);
}

void require_one_process(const std::string& what, const std::string& world) {
  const std::string name = parse_spelled(world).name;
  if (name != "sim" && name != "threads") {
    fail(
        "{} runs in a single process and does not support backend {}; use sim, or compare the methods directly with tacit compare",
        what, name);
  }
  const Identity identity = identify({}, process_environment(), false);
  if (identity.size == 1) return;
  fail("{} runs in a single process, but {} started {} processes; start it without a launcher", what,
       identity.family, identity.size);
}

}  // namespace tacit::cli
