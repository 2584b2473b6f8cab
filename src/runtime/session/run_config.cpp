#include "session/run_config.h"

#include <fmt/ranges.h>

#include <cmath>
#include <utility>

#include "base/error.h"
#include "session/checkpoint.h"

namespace tacit {
namespace {

// Returns a warning if the run cannot resume exactly from the checkpoint, or else an empty string.
std::string resume_warning(const RunConfig& run, const Checkpoint& checkpoint) {
  if (!checkpoint.matches_job(run.info.nodes)) {
    return fmt::format(
        "the checkpoint has {} nodes {}; resuming from the averaged model at step {}, with the optimizer "
        "state of one saved node on each node; error-feedback residuals are reset",
        checkpoint.nodes,
        checkpoint.nodes == run.info.nodes ? "and was saved after a membership change"
                                           : fmt::format("and this run has {}", run.info.nodes),
        checkpoint.step);
  }
  const auto saved = saved_recipe_if_different(checkpoint, run.method.recipe);
  if (!saved) return "";
  const std::string kept = reusable_state(*saved, run.method).describe();
  return fmt::format(
      "the checkpoint was saved with a different recipe (changed: {}); resuming from the averaged model at "
      "step {}{}{}; all other state is reset",
      fmt::join(differing_keys(*saved, run.method.recipe), ", "), checkpoint.step,
      kept.empty() ? "" : " and ", kept);
}

// Returns a warning if the log interval is a multiple of the averaging period, or else an empty string.
std::string log_interval_warning(const RunConfig& run) {
  const Schedule& schedule = *run.method.schedule;
  const long period = schedule.averages_parameters ? schedule.start({run.options.steps, 0, 1})->period() : 0;
  const long every = run.options.effective_log_every();
  if (schedule.is_adaptive || run.method.recipe.delay > 0 || period < 2 || every % period != 0) return "";
  if (every > run.options.steps) return "";
  return fmt::format(
      "every log record directly follows a global average, which hides the consensus distance; log every {} "
      "steps instead",
      every - 1);
}

}  // namespace

RunConfig::RunConfig(const Method& run_method, Backend& run_backend, ModelInfo model_info)
    : method(run_method), backend(run_backend), model(std::move(model_info)) {
  info.recipe = method.recipe;
  info.nodes = backend.nodes();
  info.parameters = model.traits.layout.size();
  info.simulated_time = backend.simulated();
  info.warnings = check(method, model.traits, backend.nodes());
  graph = method.topology->build(backend.nodes() / static_cast<int>(method.recipe.group_size));
  if (graph->stochasticity() == Stochasticity::columns) {
    info.warnings.emplace_back(
        "topology: its weights are only column-stochastic, so push-sum sends a mass with the parameters; "
        "small masses amplify updates, so keep the learning rate of `inner` low (0.02)");
  }
}

void RunConfig::set_options(const RunOptions& requested) {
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
  if (!options.resume.empty()) warn(resume_warning(*this, find_checkpoint(options.resume)));
  warn(log_interval_warning(*this));
}

void RunConfig::rendezvous() const {
  // Comparing the step detects a host with an outdated checkpoint.
  const std::string resumed =
      options.resume.empty() ? "no" : fmt::format("from step {}", find_checkpoint(options.resume).step);
  std::vector<ConfigEntry> entries = {
      {"version", TACIT_VERSION},
      {"task", info.task},
      {"parameters", std::to_string(info.parameters)},
      {"nodes", backend.connects_sites() ? "any" : std::to_string(info.nodes)},
      {"steps", std::to_string(options.steps)},
      {"log_every", std::to_string(options.effective_log_every())},
      {"eval_every", std::to_string(options.eval_every)},
      {"resume", resumed},
      {"save_every", std::to_string(options.save_every)},
      {"trace", fmt::format("{}..{}", options.trace.first, options.trace.last)},
      {"init", options.init.string()}};
  if (options.until) {
    entries.push_back({"until", fmt::format("{}={}", options.until->metric, options.until->value)});
  }
  for (const RecipeKey& key : recipe_keys()) {
    if (key.name != "description") entries.push_back({std::string(key.name), get(method.recipe, key)});
  }
  entries.insert(entries.end(), config_entries.begin(), config_entries.end());
  backend.rendezvous(entries);
}

}  // namespace tacit
