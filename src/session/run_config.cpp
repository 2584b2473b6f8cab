#include "session/run_config.h"

#include <fmt/ranges.h>

#include <cmath>
#include <utility>

#include "base/error.h"
#include "session/checkpoint.h"
#include "world/sim.h"

namespace tacit {
namespace {

// Each of the next three functions returns a warning, or an empty string if it does not apply.

std::string changed_recipe_warning(const RunConfig& run, const Checkpoint& checkpoint) {
  const auto saved = recipe_before(checkpoint, run.method.recipe);
  if (!saved || !checkpoint.fits(run.info.nodes)) return "";
  const std::string kept = kept_of(*saved, run.method.recipe).describe();
  return fmt::format(
      "the checkpoint was saved with a different recipe (changed: {}); resuming from the averaged model at "
      "step {}{}{}; all other state is reset",
      fmt::join(differing_keys(*saved, run.method.recipe), ", "), checkpoint.step,
      kept.empty() ? "" : " and ", kept);
}

std::string changed_nodes_warning(const RunConfig& run, const Checkpoint& checkpoint) {
  if (checkpoint.fits(run.info.nodes)) return "";
  return fmt::format(
      "the checkpoint has {} nodes {}; resuming from the averaged model at step {}, with the optimizer state "
      "of one saved node on each node; error-feedback residuals are reset",
      checkpoint.nodes,
      checkpoint.nodes == run.info.nodes ? "and was saved after a membership change"
                                         : fmt::format("and this run has {}", run.info.nodes),
      checkpoint.step);
}

std::string log_interval_warning(const RunConfig& run) {
  const Schedule& schedule = *run.method.schedule;
  const long period = schedule.averages() ? schedule.start({run.options.steps, 0, 1})->period() : 0;
  const long every = run.options.sample_step();
  if (schedule.adapts() || run.method.recipe.lag > 0 || period < 2 || every % period != 0) return "";
  if (every > run.options.steps) return "";
  return fmt::format(
      "every log record directly follows a global average, which hides the consensus distance; log every {} "
      "steps instead",
      every - 1);
}

// Returns the settings that must be equal on all processes.
std::vector<Fact> config_entries(const RunConfig& run) {
  const RunOptions& options = run.options;
  // Comparing the step detects a host with an outdated checkpoint.
  const std::string resumed =
      options.resume.empty() ? "no" : fmt::format("from step {}", find_checkpoint(options.resume).step);
  std::vector<Fact> entries = {{"version", TACIT_VERSION},
                               {"task", run.info.task},
                               {"parameters", std::to_string(run.info.parameters)},
                               {"nodes", std::to_string(run.info.nodes)},
                               {"steps", std::to_string(options.steps)},
                               {"log_every", std::to_string(options.sample_step())},
                               {"eval_every", std::to_string(options.evaluate)},
                               {"resume", resumed},
                               {"save_every", std::to_string(options.save)},
                               {"trace", fmt::format("{}..{}", options.trace.first, options.trace.last)},
                               {"init", options.init.string()}};
  if (options.until) {
    entries.push_back({"until", fmt::format("{}={}", options.until->metric, options.until->value)});
  }
  for (const RecipeKey& key : recipe_keys()) {
    if (key.name != "about") entries.push_back({std::string(key.name), get(run.method.recipe, key)});
  }
  return entries;
}

class SumProgram final : public NodeProgram {
 public:
  SumProgram(Engine& engine, std::span<double> values) : engine_(engine), values_(values) {}

  bool advance() override {
    if (!request_.open()) {
      request_ = engine_.mean({Channel::asked, 0, {}, values_, {0, 1, engine_.size()}});
      return true;
    }
    request_.finish();
    return false;
  }

 private:
  Engine& engine_;
  const std::span<double> values_;
  Request request_;
};

}  // namespace

RunConfig::RunConfig(const Method& run_method, World& backend, ModelInfo model_info)
    : method(run_method), world(backend), model(std::move(model_info)) {
  info.recipe = method.recipe;
  info.nodes = world.nodes();
  info.parameters = model.traits.layout().size();
  info.modelled_time = world.simulated();
  info.warnings = check(method, model.traits, world.nodes());
  graph = method.topology->on(world.nodes() / static_cast<int>(method.recipe.groups));
  if (graph->stochasticity() == Stochasticity::columns) {
    info.warnings.emplace_back(
        "topology: its weights are only column-stochastic, so push-sum sends a mass with the parameters; "
        "small masses amplify updates, so keep the learning rate of `inner` low (0.02)");
  }
}

void RunConfig::set(const RunOptions& requested) {
  options = requested;
  if (options.epochs > 0) {
    if (model.steps_per_epoch == 0) fail("epochs: {} has no epochs; use steps instead", info.task);
    options.steps = std::max(1L, std::lround(options.epochs * static_cast<double>(model.steps_per_epoch)));
  }
  if (options.steps < 1) fail("steps must be at least 1, got {}", options.steps);
  if (!options.trace.empty() && options.trace.first >= options.steps) {
    fail("trace: the range starts at step {}, but the last step is {}", options.trace.first,
         options.steps - 1);
  }
  if (options.until && options.until->metric == "accuracy" && !model.has_accuracy)
    fail("until: this task has no accuracy; use a target loss instead");
  info.steps = options.steps;
  const auto warn = [this](std::string text) {
    if (!text.empty()) info.warnings.push_back(std::move(text));
  };
  if (!options.resume.empty()) {
    const Checkpoint checkpoint = find_checkpoint(options.resume);
    warn(changed_nodes_warning(*this, checkpoint));
    warn(changed_recipe_warning(*this, checkpoint));
  }
  warn(log_interval_warning(*this));
}

void RunConfig::meet() const {
  world.meet(config_entries(*this));
}

double step_ms_of(const RunInfo& info) {
  if (!info.modelled_time || info.world.empty()) return unknown;
  const Spelled backend = parse_spelled(info.world);
  Args args(backend);
  const Compute compute = sim_settings(args).compute;
  return compute.measured ? unknown : std::round(1e9 * compute.step_s) / 1e6;  // undo the unit conversion
}

std::vector<double> sum_over_ranks(World& world,
                                   const std::function<std::vector<double>(std::size_t rank)>& values_of) {
  std::vector<std::vector<double>> sums(static_cast<std::size_t>(world.nodes()));  // only local ranks are set
  world.run([&](Engine& engine) {
    const auto rank = static_cast<std::size_t>(engine.rank());
    sums[rank] = values_of(rank);
    return std::make_unique<SumProgram>(engine, sums[rank]);
  });
  return sums[static_cast<std::size_t>(world.first())];
}

}  // namespace tacit
