#include "runner/run.h"

#include <algorithm>
#include <cmath>

#include "base/error.h"
#include "base/median.h"
#include "base/text.h"
#include "optimizers/optimizers.h"
#include "runner/trace.h"
#include "simulator/backends.h"
#include "simulator/sim.h"

namespace tacit {
namespace {

Key seed_key(const RunConfig& run) {
  return Key(static_cast<std::uint64_t>(run.method.recipe.seed));
}

// Only neural models report partial gradients, and only their steps are slow enough to need timing.
bool needs_step_time(const Workload& workload) {
  if (!workload.backend->simulated() || !workload.task->reports_gradient_progress()) return false;
  Args args(workload.backend_spec);
  return !backends().has_argument(workload.backend_spec, "step_ms") &&
         !parse_sim_settings(args).compute.measured;
}

}  // namespace

StopTarget parse_target(const std::string& text) {
  const std::size_t equals = text.find('=');
  const std::string metric = text.substr(0, equals);
  if (metric != "loss" && metric != "accuracy") {
    fail("until: expected loss=0.2 or accuracy=0.9; unknown metric '{}'{}", metric,
         suggestion(metric, {"loss", "accuracy"}));
  }
  const std::string value = equals == std::string::npos ? "" : text.substr(equals + 1);
  const auto number = parse_number<double>(value);
  if (!number || !std::isfinite(*number))
    fail("until: {} must be a number, got '{}'; write loss=0.2 or accuracy=0.9", metric, value);
  return {metric, *number};
}

StepRange parse_step_range(const std::string& text) {
  const std::size_t dots = std::min(text.find(".."), text.size());
  const auto first = parse_number<long>(std::string_view(text).substr(0, dots));
  const auto last = parse_number<long>(std::string_view(text).substr(std::min(dots + 2, text.size())));
  if (!first || !last || *first < 0 || *last < *first)
    fail("trace: expected the first and the last step, as in 100..120, got '{}'", text);
  return {*first, *last};
}

Workload make_workload(const std::string& task, const std::string& backend, std::optional<long> nodes,
                       long seed) {
  Workload workload;
  workload.task_spec = parse_spec(task);
  workload.backend_spec = parse_spec(backend);
  if (nodes)
    backends().set_argument(workload.backend_spec, "nodes", Value(static_cast<std::int64_t>(*nodes)));
  workload.task = tasks().make(workload.task_spec);
  workload.backend = backends().make(workload.backend_spec);
  workload.nodes = workload.backend->nodes();
  reseed(workload, seed);
  return workload;
}

void reseed(Workload& workload, long seed) {
  workload.shards = workload.task->shard(workload.nodes, Key(static_cast<std::uint64_t>(seed)));
}

TaskRun::TaskRun(const MethodConfig& run_method, const Task& run_task, const ShardedTask& run_shards,
                 Backend& run_backend)
    : RunConfig(run_method, run_backend,
                {run_task.traits(), run_task.buffers(), run_shards.batch_size(), run_shards.steps_per_epoch(),
                 run_task.has_accuracy()}),
      task(run_task),
      shards(run_shards) {
  info.has_perplexity = task.has_perplexity();
  if (const std::string warning = task.warning(); !warning.empty()) info.warnings.push_back(warning);
}

TaskRun::TaskRun(const std::shared_ptr<const MethodConfig>& owned_method, const Workload& workload)
    : TaskRun(*owned_method, *workload.task, *workload.shards, *workload.backend) {
  owned_method_ = owned_method;
}

TaskRun::TaskRun(const Workload& workload, const std::string& name, const Recipe& recipe,
                 const RunOptions& requested)
    : TaskRun(std::make_shared<MethodConfig>(make_method(recipe)), workload) {
  info.name = name;
  info.task = print(workload.task_spec);
  describe_backend(workload.backend_spec);
  options = requested;
  if (options.epochs > 0) {
    if (model.steps_per_epoch == 0) fail("epochs: {} has no epochs; use steps instead", info.task);
    options.steps = std::max(1L, std::lround(options.epochs * static_cast<double>(model.steps_per_epoch)));
  }
  set_options(options);
  if (!options.trace.empty() && options.trace.first >= options.steps) {
    fail("trace: the range starts at step {}, but the last step is {}", options.trace.first,
         options.steps - 1);
  }
  if (options.until && options.until->metric == "accuracy" && !model.has_accuracy)
    fail("until: this task has no accuracy; use a target loss instead");
  config_entries.push_back({"save_every", std::to_string(options.save_every)});
  config_entries.push_back({"trace", fmt::format("{}..{}", options.trace.first, options.trace.last)});
  config_entries.push_back({"init", options.init.string()});
  if (options.until)
    config_entries.push_back({"until", fmt::format("{}={}", options.until->metric, options.until->value)});
  config_entries.push_back({"resume", "no"});
  if (options.resume.empty()) return;
  const Checkpoint checkpoint = find_checkpoint(options.resume);
  config_entries.back().value = fmt::format("from step {}", checkpoint.step);  // a host's may be outdated
  if (const std::string text = resume_warning(*this, checkpoint); !text.empty())
    info.warnings.push_back(text);
}

void TaskRun::describe_backend(const ParsedSpec& spec) {
  info.backend = print(spec);
  if (!info.simulated_time) return;
  Args args(spec);
  const ComputeModel compute = parse_sim_settings(args).compute;
  if (!compute.measured) info.step_ms = std::round(1e9 * compute.step_s) / 1e6;  // undo the unit conversion
}

Summary TaskRun::train(const RunState::SinkFactory& make_sinks, const StopFlag& stop) const {
  RunState state(*this, make_sinks, stop);
  std::unique_ptr<const ShardedTask> resharded;  // after a membership change
  const auto make_node = [&](Engine& engine) -> std::unique_ptr<NodeProgram> {
    auto trainer = std::make_unique<Trainer>(
        Trainer::Data{state.config(), task, resharded ? *resharded : shards, seed_key(*this)}, engine,
        [&](LocalTask& local) { return state.make_synchronizer(engine, &local); });
    if (options.trace.empty()) return trainer;
    return with_tracing(std::move(trainer), *this, engine);
  };
  for (;;) {
    try {
      backend.run(make_node);
      return state.finish();
    } catch (const MembershipChanged& change) {
      state.change_membership(change.reason());
      resharded = task.shard_for_members(backend.members(), seed_key(*this));
      state.config().model.batch_size = resharded->batch_size();
      state.config().model.steps_per_epoch = resharded->steps_per_epoch();
    }
  }
}

std::unique_ptr<Trainer> make_trainer(const TaskRun& run, Engine& engine, const StopFlag& stop) {
  return std::make_unique<Trainer>(
      Trainer::Data{run, run.task, run.shards, seed_key(run)}, engine,
      [&](LocalTask& local) { return std::make_unique<Synchronizer>(run, engine, &local, stop); });
}

std::string divergence_warning(const Summary& summary) {
  const LogRecord& last = summary.last;
  const std::string advice = summary.info.recipe.consensus_step_size < 1
                                 ? "lower `consensus_step_size`, or the learning rate of `inner`"
                                 : "lower the learning rate of `inner`";
  if (!std::isfinite(last.loss)) return "the final loss is not finite; " + advice;
  if (last.dropped == 0) return "";
  return fmt::format("{} updates were not finite and were dropped; {}", last.dropped, advice);
}

double measure_step_time(const Task& task, const ShardedTask& shards, int nodes) {
  constexpr std::size_t max_samples = 9;
  constexpr double time_limit_s = 1;
  const Key key(0);
  std::vector<float> x(task.layout().size()), gradient(x.size()), buffers = task.buffers().initial_values();
  std::vector<std::byte> scratch(task.scratch_bytes());
  task.initialize(key, x);
  std::vector<double> times_s;
  const double start_s = thread_cpu_seconds();
  for (long step = 0; times_s.size() < max_samples; ++step) {
    const double before_s = thread_cpu_seconds();
    shards.gradient({0, nodes, step, key.at(static_cast<std::uint64_t>(step))}, x, gradient,
                    {scratch, buffers});
    const double now_s = thread_cpu_seconds();
    if (step == 0) continue;  // warm-up
    times_s.push_back(now_s - before_s);
    if (now_s - start_s > time_limit_s) break;
  }
  return median(std::move(times_s));
}

std::string calibrate_step_time(Workload& workload, double earlier_ms) {
  if (!needs_step_time(workload)) return "";
  const bool known = !std::isnan(earlier_ms);
  const std::string text =
      known ? fmt::format("{}", earlier_ms)
            : fmt::format("{:.3g}", 1e3 * measure_step_time(*workload.task, *workload.shards,
                                                            workload.nodes));  // easy to retype
  backends().set_argument(workload.backend_spec, "step_ms", Value(std::stod(text)));
  workload.backend = backends().make(workload.backend_spec);
  return fmt::format("step {} ms, {}; to reproduce: --backend '{}'\n", text, known ? "as before" : "measured",
                     print(workload.backend_spec));
}

}  // namespace tacit
