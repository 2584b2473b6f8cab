#include "runner/run.h"

#include <algorithm>
#include <cmath>

#include "base/error.h"
#include "base/median.h"
#include "base/text.h"
#include "method/adjust.h"
#include "method/node_buffers.h"
#include "runner/trace.h"
#include "world/sim.h"

namespace tacit {
namespace {

Key seed_key(const RunConfig& run) {
  return Key(static_cast<std::uint64_t>(run.method.recipe.seed));
}

class TaskShard final : public LocalTask {
 public:
  TaskShard(const Run& run, const Work& work, Engine& engine)
      : task_(run.task),
        work_(work),
        engine_(engine),
        key_(seed_key(run)),
        scratch_(engine.workspace(task_.scratch())) {}

  void initialize(Vec parameters) const override { task_.start(key_.at(Purpose::start), parameters); }

  BatchResult compute_gradient(Node& node, long step, Vec buffers) override {
    const int rank = engine_.rank();
    if (!work_.ready(rank, step)) return {.out_of_data = true};
    const Ops& ops = engine_.ops();
    const Key key = key_.at(static_cast<std::uint64_t>(rank)).at(static_cast<std::uint64_t>(step));
    const Vec parameters = on_host(ops, node.model(), staged_parameters_);
    const Vec gradient = on_host(ops, node.gradient(), staged_gradient_);
    const Complete send_early = [&node, step](std::size_t first) { node.complete_gradients(step, first); };
    const bool is_staged = !staged_gradient_.empty();
    const Workspace workspace{scratch_, buffers, node.sends_early() && !is_staged ? &send_early : nullptr};
    const double loss = work_.gradient({rank, engine_.size(), step, key}, parameters, gradient, workspace);
    if (is_staged) ops.write(gradient, node.gradient());
    return {loss};
  }

  Totals evaluate(ConstVec parameters, Vec buffers) const override {
    const Score score = work_.score(parameters, engine_.rank(), engine_.size(), {scratch_, buffers});
    return {score.loss, score.correct, score.count};
  }

  ConstVec optimum() const override { return work_.optimum(); }
  int batches_per_step() const override { return work_.batches(engine_.rank()); }

 private:
  const Task& task_;
  const Work& work_;
  Engine& engine_;
  const Key key_;
  const std::span<std::byte> scratch_;
  std::vector<float> staged_parameters_, staged_gradient_;  // host copies of device buffers
};

// Only neural models report partial gradients, and only their steps are slow enough to need timing.
bool needs_step_time(const Workload& workload) {
  if (!workload.world->simulated() || !workload.task->tells_gradients()) return false;
  Args args(workload.world_name);
  return !given_in_world(workload.world_name, "step_ms") && !sim_settings(args).compute.measured;
}

}  // namespace

Goal parse_goal(const std::string& text) {
  const std::size_t equals = text.find('=');
  const std::string metric = text.substr(0, equals);
  if (metric != "loss" && metric != "accuracy") {
    fail("until: expected loss=0.2 or accuracy=0.9; unknown metric '{}'{}", metric,
         suggestion(metric, {"loss", "accuracy"}));
  }
  const std::string value = equals == std::string::npos ? "" : text.substr(equals + 1);
  const auto number = number_in<double>(value);
  if (!number || !std::isfinite(*number))
    fail("until: {} must be a number, got '{}'; write loss=0.2 or accuracy=0.9", metric, value);
  return {metric, *number};
}

Window parse_window(const std::string& text) {
  const std::size_t dots = std::min(text.find(".."), text.size());
  const auto first = number_in<long>(std::string_view(text).substr(0, dots));
  const auto last = number_in<long>(std::string_view(text).substr(std::min(dots + 2, text.size())));
  if (!first || !last || *first < 0 || *last < *first)
    fail("trace: expected the first and the last step, as in 100..120, got '{}'", text);
  return {*first, *last};
}

Workload make_workload(const std::string& task, const std::string& world, std::optional<long> nodes,
                       long seed) {
  Workload workload;
  workload.task_name = parse_spelled(task);
  workload.world_name = parse_spelled(world);
  if (nodes) set_in_world(workload.world_name, "nodes", Value(static_cast<std::int64_t>(*nodes)));
  workload.task = tasks().make(workload.task_name);
  workload.world = worlds().make(workload.world_name);
  workload.nodes = workload.world->nodes();
  draw_again(workload, seed);
  return workload;
}

void draw_again(Workload& workload, long seed) {
  workload.work = workload.task->on(workload.nodes, Key(static_cast<std::uint64_t>(seed)));
}

Run::Run(const Method& run_method, const Task& run_task, const Work& shards, World& backend)
    : RunConfig(run_method, backend,
                {run_task.traits(), run_task.carried(), shards.batch_size(), shards.steps_per_epoch(),
                 run_task.has_accuracy()}),
      task(run_task),
      work(shards) {
  info.has_perplexity = task.reads_text();
  if (const std::string warning = task.warns(); !warning.empty()) info.warnings.push_back(warning);
}

Run::Run(const std::shared_ptr<const Method>& owned_method, const Workload& workload)
    : Run(*owned_method, *workload.task, *workload.work, *workload.world) {
  owned_method_ = owned_method;
}

Run::Run(const Workload& workload, const std::string& name, const Recipe& recipe, const RunOptions& requested)
    : Run(std::make_shared<const Method>(make_method(recipe)), workload) {
  info.name = name;
  info.task = print(workload.task_name);
  info.world = print(workload.world_name);
  set(requested);
}

Summary Run::train(const RunState::SinkFactory& make_sinks, const StopFlag& stop) const {
  RunState state(*this, make_sinks, stop);
  std::unique_ptr<const Work> resharded;  // after a membership change
  const auto make_node = [&](Engine& engine) -> std::unique_ptr<NodeProgram> {
    auto trainer =
        state.make_trainer(engine, std::make_unique<TaskShard>(*this, resharded ? *resharded : work, engine));
    if (options.trace.empty()) return trainer;
    return traced(std::move(trainer), *this, engine);
  };
  for (;;) {
    try {
      world.run(make_node);
      return state.finish();
    } catch (const Regroup& change) {
      state.change_membership(change.why());
      resharded = task.on_members(world.members(), seed_key(*this));
      state.config().model.batch_size = resharded->batch_size();
      state.config().model.steps_per_epoch = resharded->steps_per_epoch();
    }
  }
}

std::unique_ptr<Trainer> make_trainer(const Run& run, Engine& engine, const StopFlag& stop) {
  return std::make_unique<Trainer>(run, engine, std::make_unique<TaskShard>(run, run.work, engine), stop);
}

std::string remark(const Summary& summary) {
  const Sample& last = summary.last;
  const std::string advice = summary.info.recipe.consensus_step_size < 1
                                 ? "lower `consensus_step_size`, or the learning rate of `inner`"
                                 : "lower the learning rate of `inner`";
  if (!std::isfinite(last.loss)) return "the final loss is not finite; " + advice;
  if (last.dropped == 0) return "";
  return fmt::format("{} updates were not finite and were dropped; {}", last.dropped, advice);
}

double time_step(const Task& task, const Work& work, int nodes) {
  constexpr std::size_t max_samples = 9;
  constexpr double time_limit_s = 1;
  const Key key(0);
  std::vector<float> x(task.layout().size()), gradient(x.size()), carried = task.carried().begun();
  std::vector<std::byte> scratch(task.scratch());
  task.start(key, x);
  std::vector<double> times_s;
  const double start_s = thread_seconds();
  for (long step = 0; times_s.size() < max_samples; ++step) {
    const double before_s = thread_seconds();
    work.gradient({0, nodes, step, key.at(static_cast<std::uint64_t>(step))}, x, gradient,
                  {scratch, carried});
    const double now_s = thread_seconds();
    if (step == 0) continue;  // warm-up
    times_s.push_back(now_s - before_s);
    if (now_s - start_s > time_limit_s) break;
  }
  return median(std::move(times_s));
}

std::string learn_step_time(Workload& workload, double earlier_ms) {
  if (!needs_step_time(workload)) return "";
  const bool known = !std::isnan(earlier_ms);
  const std::string text =
      known ? fmt::format("{}", earlier_ms)  
            : fmt::format("{:.3g}", 1e3 * time_step(*workload.task, *workload.work, workload.nodes));  // easy to retype
  set_in_world(workload.world_name, "step_ms", Value(std::stod(text)));
  workload.world = worlds().make(workload.world_name);
  return fmt::format("step {} ms, {}; to reproduce: --backend '{}'\n", text, known ? "as before" : "measured",
                     print(workload.world_name));
}

}  // namespace tacit
