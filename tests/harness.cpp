#include "harness.h"

#include <algorithm>
#include <bit>
#include <cmath>

#include "math/kernels.h"
#include "method/recipe.h"

namespace tacit::test {
namespace {

// Copies what is to be kept while the engine still lives.
class Recorder final : public NodeProgram {
 public:
  Recorder(std::unique_ptr<Trainer> trainer, Engine& engine, Result& result, const Watch& watch)
      : trainer_(std::move(trainer)), engine_(engine), result_(result), watch_(watch) {}

  bool advance() override {
    const bool more = trainer_->advance();
    if (watch_) watch_(engine_.rank(), *trainer_);
    if (more) return true;
    const auto rank = static_cast<std::size_t>(engine_.rank());
    const Buffer x = trainer_->node().parameters();
    result_.parameters[rank].resize(x.size);
    engine_.ops().read(x, result_.parameters[rank]);
    result_.mass[rank] = trainer_->node().mass();
    result_.traffic[rank] = engine_.traffic();
    return false;
  }

 private:
  std::unique_ptr<Trainer> trainer_;
  Engine& engine_;
  Result& result_;
  const Watch& watch_;
};

// A matrix and a bias pulled to a centre of each node, with noise: nothing that the system's libm would
// round.
class ExactTask final : public Task, public Work {
 public:
  Layout layout() const override {
    Layout layout;
    layout.add("matrix", rows, cols);
    layout.add("bias", 1, 37);
    return layout;
  }
  void start(Key /*key*/, Vec x) const override { std::fill(x.begin(), x.end(), 0.0F); }
  std::unique_ptr<Work> on(int nodes, Key key) const override {
    auto work = std::make_unique<ExactTask>();
    work->nodes_ = nodes;
    work->key_ = key.at(Purpose::data);
    return work;
  }

 private:
  static constexpr std::size_t rows = 96, cols = 48;  // more than one block of a TreeSum

  double gradient(const Place& at, ConstVec x, Vec gradient, const Workspace& /*workspace*/) const override {
    const Key noise = at.key.at(Purpose::noise);
    for (std::size_t i = 0; i < x.size(); ++i) {
      gradient[i] = x[i] - centre(at.node, i) + eighths(noise, i);
    }
    return 0.5 * kernels::dot(gradient.data(), gradient.data(), gradient.size());
  }

  Score score(ConstVec x, int part, int parts, const Workspace& /*workspace*/) const override {
    std::vector<float> gap(x.size());
    Score score;
    for (int node = part; node < nodes_; node += parts, ++score.count) {
      for (std::size_t i = 0; i < x.size(); ++i) gap[i] = x[i] - centre(node, i);
      score.loss += 0.5 * kernels::dot(gap.data(), gap.data(), gap.size());
    }
    return score;
  }

  float centre(int node, std::size_t i) const {
    return 4 * eighths(key_.at(static_cast<std::uint64_t>(node)), i);
  }
  // From -1 to 1.
  static float eighths(Key key, std::size_t i) { return static_cast<float>(key.below(17, i)) / 8 - 1; }

  int nodes_ = 0;
  Key key_{0};
};

}  // namespace

std::unique_ptr<Task> make_task(const std::string& text) {
  return text == exact_task ? std::make_unique<ExactTask>() : tasks().make(text);
}

Result play(const Case& given, const Watch& watch, StopFlag* stop) {
  return play_in(*worlds().make(given.world), given, watch, stop);
}

Result play_in(World& world, const Case& given, const Watch& watch, StopFlag* stop) {
  const Method method = make_method(parse_recipe(given.recipe));
  const auto task = make_task(given.task);
  const auto work = task->on(world.nodes(), Key(static_cast<std::uint64_t>(method.recipe.seed)));
  Run run(method, *task, *work, world);
  run.options = {.steps = given.steps, .sample = given.sample};
  run.options.folder = given.folder;
  run.options.resume = given.resume;
  run.options.save = given.save;
  run.info.steps = given.steps;
  run.info.task = given.task;
  const auto nodes = static_cast<std::size_t>(world.nodes());
  Result result;
  result.parameters.resize(nodes);
  result.mass.resize(nodes);
  result.traffic.resize(nodes);
  Curve curve;
  Sink* const sinks[] = {&curve};
  const StopFlag never;
  world.run([&](Engine& engine) -> std::unique_ptr<NodeProgram> {
    auto trainer = make_trainer(run, engine, stop != nullptr ? *stop : never);
    if (engine.rank() == 0) trainer->pour_into(sinks, &result.summary);
    return std::make_unique<Recorder>(std::move(trainer), engine, result, watch);
  });
  result.samples = curve.samples();
  return result;
}

std::vector<unsigned> bits(const Result& result) {
  std::vector<unsigned> all;
  for (const auto& x : result.parameters) {
    for (const float value : x) all.push_back(std::bit_cast<unsigned>(value));
  }
  return all;
}

double relative_gap(const Result& a, const Result& b) {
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
  for (const LibraryRecipe& recipe : library()) names.emplace_back(recipe.name);
  return names;
}

std::string shortened(const std::string& name) {
  Recipe recipe = load_recipe(name);
  const auto quick = [&](const std::string& from, const std::string& to) {
    if (recipe.schedule.name == from) recipe.schedule = parse_spelled(to);
  };
  if (recipe.fragments > 1) recipe.lag = 2;  // of a period of 8
  if (recipe.gossip_every > 1) {
    recipe.gossip_every = 2;
    quick("every", "every(6)");
    return print(recipe);
  }
  quick("every", recipe.fragments > 1 ? "every(8)" : recipe.lag > 4 ? "every(9)" : "every(5)");
  quick("warmup", "warmup(steps=7, then=every(5))");
  quick("trial", "trial(steps=7, share=0, then=every(5))");  // whatever clocks say
  quick("growing", "growing(first=3, growth=0.5, rounds=6)");
  quick("lupa", "lupa(first=3)");
  quick("adacomm", "adacomm(first=6)");
  return print(recipe);
}

}  // namespace tacit::test
