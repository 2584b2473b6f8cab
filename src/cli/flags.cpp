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
  const std::string group = "Recipe keys (laid over what the method says; shown: where it says nothing)";
  for (const RecipeKey& key : recipe_keys()) {
    const std::string name(key.name);
    if (name == "description") continue;
    std::string dashed = name;
    std::replace(dashed.begin(), dashed.end(), '_', '-');
    std::string spelled = dashed == name ? "--" + name : fmt::format("--{},--{}", name, dashed);
    app.add_option_function<std::string>(
           spelled, [&flags, name](const std::string& text) { flags.recipe[name] = text; },
           std::string(key.help))
        ->default_str(get(Recipe{}, key))
        ->group(group);
  }
  app.add_option("--lr", flags.rate, "short for the rate of `inner`")->group(group);
  app.add_option("--period", flags.period, "short for schedule=every(PERIOD)")->group(group);
}

}  // namespace

void add_run_flags(CLI::App& app, RunFlags& flags) {
  app.add_option("--task", flags.task, "what is learnt (tacit list tasks)")->capture_default_str();
  app.add_option("--world", flags.world, "where nodes live (tacit list worlds)")
      ->default_str("sim(nodes=16); mpi or tcp under a launcher");
  app.add_option("-n,--nodes", flags.nodes, "in place of the world's number of nodes");
  app.add_option("--rank", flags.rank, "of this process, where no launcher says it (world tcp)");
  app.add_option(
      "--least", flags.least,
      "how many nodes must be left for the others to go on; 0: all. More than half where three or more were "
      "started by hand or by tacit launch, and in sim and threads");
  app.add_option("--master", flags.master,
                 "HOST or HOST:PORT of rank 0, where no launcher says it (world tcp)");
  auto* const steps = app.add_option("--steps", flags.options.steps, "local steps of every node")
                          ->capture_default_str()
                          ->check(AtLeast(1));
  app.add_option("--epochs", flags.options.epochs, "passes over the data, in place of steps")
      ->excludes(steps)
      ->check(AboveZero());
  app.add_option("--sample", flags.options.sample, "steps between samples; 0: about 100 samples in all")
      ->capture_default_str()
      ->check(AtLeast(0));
  app.add_option("--evaluate", flags.options.evaluate,
                 "every so many samples the average model is evaluated; 0: only the last")
      ->capture_default_str()
      ->check(AtLeast(0));
  app.add_option("--until", flags.until, "goal that ends a run: loss=0.2 or accuracy=0.9");
  app.add_option("--out", flags.out, "folder to write to; otherwise a fresh one under runs/");
  app.add_flag("--force", flags.force, "write over a finished run in --out");
  app.add_flag("--dry-run", flags.dry_run, "say what it would cost and stop");
  app.add_flag("--json", flags.json, "one JSON document on standard output");
  add_recipe_flags(app, flags);
}

Recipe recipe_of(const RunFlags& flags, const std::string& method) {
  Recipe recipe = load_recipe(method);
  for (const auto& [key, text] : flags.recipe) set(recipe, key, text);
  if (flags.period) set(recipe, "schedule", fmt::format("every({})", *flags.period));
  if (flags.rate) adjust(recipe, "rate", *flags.rate);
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
      "world: {} lives in one process, but {} has started {} of them, and each would train alone; use "
      "--world {}, or start one process",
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
  if (flags.least) set_in_world(world, "least", Value(static_cast<std::int64_t>(*flags.least)));
  if (!flags.master.empty()) set_master(world, flags.master);
  return print(world);
}

void require_one_process(const std::string& what, const std::string& world) {
  const std::string name = parse_spelled(world).name;
  if (name != "sim" && name != "threads") {
    fail(
        "{} plays in one process, not in world {}; use sim, or compare the methods themselves with tacit "
        "compare",
        what, name);
  }
  const Identity identity = identify({}, process_environment(), false);
  if (identity.size == 1) return;
  fail("{} plays in one process, but {} has started {} of them; start it without a launcher", what,
       identity.family, identity.size);
}

}  // namespace tacit::cli
