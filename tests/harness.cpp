#include "harness.h"

#include <algorithm>
#include <bit>
#include <cmath>

#include "kernels/kernels.h"
#include "method/recipe.h"
#include "optimizers/optimizers.h"
#include "simulator/backends.h"

namespace tacit::test {
namespace {

// Copies a node's final state before its engine is destroyed.
class Recorder final : public NodeProgram {
 public:
  Recorder(std::unique_ptr<Trainer> trainer, Engine& engine, RunResult& result, const Observer& observer)
      : trainer_(std::move(trainer)), engine_(engine), result_(result), observer_(observer) {}

  bool advance() override {
    const bool more = trainer_->advance();
    if (observer_) observer_(engine_.rank(), trainer_->synchronizer());
    if (more) return true;
    const auto rank = static_cast<std::size_t>(engine_.rank());
    const Buffer x = trainer_->synchronizer().node().parameters();
    result_.parameters[rank].resize(x.size);
    ops::copy(x, buffer_of(result_.parameters[rank]));
    result_.mass[rank] = trainer_->synchronizer().node().mass();
    result_.traffic[rank] = engine_.traffic();
    return false;
  }

 private:
  std::unique_ptr<Trainer> trainer_;
  Engine& engine_;
  RunResult& result_;
  const Observer& observer_;
};

// A noisy quadratic over a matrix and a bias, with a different center per node. Avoids libm, whose rounding
// varies by platform.
class ExactTask final : public Task, public ShardedTask {
 public:
  Layout layout() const override {
    Layout layout;
    layout.add("matrix", rows, cols);
    layout.add("bias", 1, 37);
    return layout;
  }
  void initialize(Key /*key*/, Vec x) const override { std::fill(x.begin(), x.end(), 0.0F); }
  std::unique_ptr<ShardedTask> shard(int nodes, Key key) const override {
    auto work = std::make_unique<ExactTask>();
    work->nodes_ = nodes;
    work->key_ = key.at(Purpose::data);
    return work;
  }

 private:
  static constexpr std::size_t rows = 96, cols = 48;  // more than one block of a TreeSum

  double gradient(const BatchId& batch_id, ConstVec x, Vec gradient,
                  const Workspace& /*workspace*/) const override {
    const Key noise = batch_id.key.at(Purpose::noise);
    for (std::size_t i = 0; i < x.size(); ++i) {
      gradient[i] = x[i] - center(batch_id.node, i) + eighths(noise, i);
    }
    return 0.5 * kernels::dot(gradient.data(), gradient.data(), gradient.size());
  }

  Score evaluate(ConstVec x, int part, int parts, const Workspace& /*workspace*/) const override {
    std::vector<float> gap(x.size());
    Score score;
    for (int node = part; node < nodes_; node += parts, ++score.count) {
      for (std::size_t i = 0; i < x.size(); ++i) gap[i] = x[i] - center(node, i);
      score.loss += 0.5 * kernels::dot(gap.data(), gap.data(), gap.size());
    }
    return score;
  }

  float center(int node, std::size_t i) const {
    return 4 * eighths(key_.at(static_cast<std::uint64_t>(node)), i);
  }
  // Returns a multiple of 1/8 in [-1, 1].
  static float eighths(Key key, std::size_t i) { return static_cast<float>(key.below(17, i)) / 8 - 1; }

  int nodes_ = 0;
  Key key_{0};
};

}  // namespace

std::unique_ptr<Task> make_task(const std::string& text) {
  return text == exact_task ? std::make_unique<ExactTask>() : tasks().make(text);
}

RunResult run_case(const RunCase& config, const Observer& observer, StopFlag* stop) {
  return run_case_on(*backends().make(config.backend), config, observer, stop);
}

RunResult run_case_on(Backend& backend, const RunCase& config, const Observer& observer, StopFlag* stop) {
  const MethodConfig method = make_method(parse_recipe(config.recipe));
  const auto task = make_task(config.task);
  const auto work = task->shard(backend.nodes(), Key(static_cast<std::uint64_t>(method.recipe.seed)));
  TaskRun run(method, *task, *work, backend);
  run.options = {.steps = config.steps, .log_every = config.log_every};
  run.options.output_dir = config.output_dir;
  run.options.resume = config.resume;
  run.options.save_every = config.save_every;
  run.info.steps = config.steps;
  run.info.task = config.task;
  const auto nodes = static_cast<std::size_t>(backend.nodes());
  RunResult result;
  result.parameters.resize(nodes);
  result.mass.resize(nodes);
  result.traffic.resize(nodes);
  MemorySink sink;
  Sink* const sinks[] = {&sink};
  const StopFlag never;
  backend.run([&](Engine& engine) -> std::unique_ptr<NodeProgram> {
    auto trainer = make_trainer(run, engine, stop != nullptr ? *stop : never);
    if (engine.rank() == 0) trainer->synchronizer().set_outputs(sinks, &result.summary);
    return std::make_unique<Recorder>(std::move(trainer), engine, result, observer);
  });
  result.records = sink.records();
  return result;
}

std::vector<unsigned> parameter_bits(const RunResult& result) {
  std::vector<unsigned> all;
  for (const auto& x : result.parameters) {
    for (const float value : x) all.push_back(std::bit_cast<unsigned>(value));
  }
  return all;
}

double relative_gap(const RunResult& a, const RunResult& b) {
  double gap = 0;
  double scale = 0;
  for (std::size_t i = 0; i < a.parameters.size(); ++i) {
    for (std::size_t j = 0; j < a.parameters[i].size(); ++j) {
      gap = std::max(gap, std::abs(static_cast<double>(a.parameters[i][j]) - b.parameters[i][j]));
      scale = std::max(scale, std::abs(static_cast<double>(a.parameters[i][j])));
    }
  }
  return scale > 0 ? gap / scale : gap;
}

std::vector<std::string> recipe_names() {
  std::vector<std::string> names;
  for (const BuiltinRecipe& recipe : library()) names.emplace_back(recipe.name);
  return names;
}

std::string shortened_recipe(const std::string& name) {
  Recipe recipe = load_recipe(name);
  const auto replace_schedule = [&](const std::string& from, const std::string& to) {
    if (recipe.schedule.name == from) recipe.schedule = parse_spec(to);
  };
  if (recipe.fragments > 1) recipe.delay = 2;  // with a period of 8
  if (recipe.gossip_every > 1) {
    recipe.gossip_every = 2;
    replace_schedule("every", "every(6)");
    return print(recipe);
  }
  replace_schedule("every", recipe.fragments > 1 ? "every(8)" : recipe.delay > 4 ? "every(9)" : "every(5)");
  replace_schedule("warmup", "warmup(steps=7, then=every(5))");
  replace_schedule("auto", "every(2)");  // independent of timing
  replace_schedule("growing", "growing(initial_period=3, growth=0.5, rounds=6)");
  replace_schedule("lupa", "lupa(initial_period=3)");
  replace_schedule("lupa_fixed", "lupa_fixed(batch=1)");
  replace_schedule("adacomm", "adacomm(initial_period=6)");
  return print(recipe);
}

}  // namespace tacit::test
