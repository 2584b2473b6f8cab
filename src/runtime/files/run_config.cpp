#include "files/run_config.h"

#include <utility>

#include "base/error.h"

namespace tacit {

RunConfig::RunConfig(const MethodConfig& run_method, Backend& run_backend, ModelInfo model_info)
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
  if (options.steps < 1) fail("steps must be at least 1, got {}", options.steps);
  info.steps = options.steps;
  const ScheduleConfig& schedule = *method.schedule;
  const long period =
      schedule.averages_parameters ? schedule.start({options.steps, 0, backend.nodes()})->period() : 0;
  const long every = options.effective_log_every();
  if (schedule.is_adaptive || method.recipe.delay > 0 || period < 2 || every % period != 0) return;
  if (every > options.steps) return;
  info.warnings.push_back(fmt::format(
      "every log record directly follows a global average, which hides the consensus distance; log every {} "
      "steps instead",
      every - 1));
}

void RunConfig::rendezvous() const {
  std::vector<ConfigEntry> entries = {{"version", TACIT_VERSION},
                                      {"task", info.task},
                                      {"parameters", std::to_string(info.parameters)},
                                      {"nodes", std::to_string(info.nodes)},
                                      {"steps", std::to_string(options.steps)},
                                      {"log_every", std::to_string(options.effective_log_every())},
                                      {"eval_every", std::to_string(options.eval_every)}};
  for (const RecipeKey& key : recipe_keys()) {
    if (key.name != "description") entries.push_back({std::string(key.name), get(method.recipe, key)});
  }
  entries.insert(entries.end(), config_entries.begin(), config_entries.end());
  backend.rendezvous(entries);
}

}  // namespace tacit
