// Implements tacit_simulate, which runs a caller's objective like a built-in task.
#include <optional>

#include "capi/record.h"
#include "capi/status.h"
#include "files/run_directory.h"
#include "runner/checkpoint.h"
#include "runner/run.h"
#include "simulator/backends.h"

namespace tacit {
namespace {

void check_simulation_callback(const char* name, int result) {
  if (result != 0) fail<ErrorKind::callback>("tacit_simulation.{} failed", name);
}

class CallerShards final : public ShardedTask {
 public:
  CallerShards(const tacit_simulation& simulation, std::vector<float>& average)
      : simulation_(simulation), average_(average) {}

  double gradient(const BatchId& batch, ConstVec x, Vec gradient,
                  const Workspace& /*workspace*/) const override {
    double loss = 0;
    std::ranges::fill(gradient, 0.0F);
    check_simulation_callback("gradient", simulation_.gradient(simulation_.user, batch.node, batch.step,
                                                               x.data(), gradient.data(), &loss));
    return loss;
  }

  // The first node evaluates the whole objective.
  Score evaluate(ConstVec x, int part, int /*parts*/, const Workspace& /*workspace*/) const override {
    Score score;
    if (part > 0) return score;
    average_.assign(x.begin(), x.end());
    score.loss = unknown;
    score.count = 1;
    if (simulation_.evaluate != nullptr)
      check_simulation_callback("evaluate", simulation_.evaluate(simulation_.user, x.data(), &score.loss));
    return score;
  }

  long steps_per_epoch() const override { return simulation_.steps_per_epoch; }

 private:
  const tacit_simulation& simulation_;
  std::vector<float>& average_;
};

class CallerTask final : public Task {
 public:
  // `average` receives the averaged model of each record.
  CallerTask(const tacit_simulation& simulation, std::vector<float>& average)
      : simulation_(simulation), average_(average) {}

  Layout layout() const override {
    Layout layout;
    layout.add("parameters", 1, simulation_.size);
    return layout;
  }
  void initialize(Key /*key*/, Vec x) const override {
    std::copy_n(simulation_.parameters, x.size(), x.begin());
  }
  std::unique_ptr<ShardedTask> shard(int /*nodes*/, Key /*key*/) const override {
    return std::make_unique<CallerShards>(simulation_, average_);
  }

 private:
  const tacit_simulation& simulation_;
  std::vector<float>& average_;
};

class CallerSink final : public Sink {
 public:
  explicit CallerSink(const tacit_simulation& simulation) : simulation_(simulation) {}

  void on_start(const RunInfo& info) override { std::ranges::for_each(info.warnings, print_warning); }
  void on_warning(const Warning& warning) override { print_warning(warning.text); }
  void on_metrics(const LogRecord& record) override {
    const tacit_record converted = to_c_record(record);
    if (simulation_.record != nullptr)
      check_simulation_callback("record", simulation_.record(simulation_.user, &converted));
  }
  void on_finish(const Summary& summary) override {
    const bool has_diverged = summary.last.dropped > 0 || !std::isfinite(summary.last.consensus);
    if (has_diverged) print_warning(divergence_warning(summary));
  }

 private:
  static void print_warning(const std::string& text) { fmt::print(stderr, "tacit: warning: {}\n", text); }

  const tacit_simulation& simulation_;
};

void simulate(const tacit_simulation& simulation) {
  if (simulation.method == nullptr || simulation.backend == nullptr || simulation.gradient == nullptr)
    fail("a simulation needs a method, a backend and a gradient");
  if (simulation.parameters == nullptr || simulation.size == 0) fail("a simulation needs parameters");
  if (simulation.log_every < 0 || simulation.steps_per_epoch < 0)
    fail("log_every and steps_per_epoch must not be negative");
  const Recipe recipe = load_recipe(simulation.method, [&](Recipe& base) {
    base.seed = simulation.seed;
    if (simulation.optimizer != nullptr) set(base, "inner", simulation.optimizer);
  });
  std::vector<float> average;
  Workload workload{.task_spec = {"program", {}},
                    .backend_spec = parse_spec(simulation.backend),
                    .task = std::make_unique<CallerTask>(simulation, average),
                    .shards = nullptr,
                    .backend = backends().make(simulation.backend)};
  if (!workload.backend->simulated()) fail("a simulation needs the backend sim, got {}", simulation.backend);
  workload.nodes = workload.backend->nodes();
  reseed(workload, recipe.seed);
  RunOptions options{.steps = simulation.steps, .log_every = simulation.log_every};
  if (simulation.output_dir != nullptr) options.output_dir = simulation.output_dir;
  const TaskRun run(workload, simulation.method, recipe, options);
  CallerSink caller(simulation);
  std::vector<Sink*> sinks = {&caller};
  std::optional<RunDirectory> files;
  if (!options.output_dir.empty())
    sinks.push_back(&files.emplace(prepare_output_directory(options.output_dir, ExistingRun::overwrite)));
  run.train(sinks, StopFlag());
  std::ranges::copy(average, simulation.parameters);
}

}  // namespace
}  // namespace tacit

int tacit_simulate(const tacit_simulation* simulation) {
  return tacit::guarded(TACIT_ERROR_INVALID_ARGUMENT, [&] { tacit::simulate(*simulation); });
}
