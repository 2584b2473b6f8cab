#include "forecast/pilot.h"

#include <algorithm>
#include <cmath>
#include <limits>

#include "base/error.h"
#include "math/kernels.h"
#include "runner/run.h"
#include "session/sample.h"
#include "session/trainer.h"

namespace tacit {
namespace {

constexpr long samples = 40;    // of a pilot
constexpr double doubt = 1.25;  // to both sides: losses jump, and the run will be longer than the pilot
constexpr double never = std::numeric_limits<double>::infinity();

// In samples, with a share of the last one; infinite where it is not met.
double reached(const std::vector<double>& losses, double goal) {
  const auto met = std::find_if(losses.begin(), losses.end(), [&](double loss) { return loss <= goal; });
  if (met == losses.end()) return never;
  const auto place = static_cast<double>(met - losses.begin());
  if (met == losses.begin() || !(*(met - 1) > *met)) return place;
  return place - (goal - *met) / (*(met - 1) - *met);
}

// Plays a node and keeps the model that it ends with.
class Keeper final : public NodeProgram {
 public:
  Keeper(std::unique_ptr<Trainer> trainer, Engine& engine, std::vector<float>& model)
      : trainer_(std::move(trainer)), engine_(engine), model_(model) {}

  bool advance() override {
    if (trainer_->advance()) return true;
    const Buffer x = trainer_->node().parameters();
    model_.resize(x.size);
    engine_.ops().read(x, model_);
    return false;
  }

 private:
  std::unique_ptr<Trainer> trainer_;
  Engine& engine_;
  std::vector<float>& model_;
};

// Samples of the loss, each the least so far.
std::vector<double> falling(const std::vector<Sample>& curve) {
  std::vector<double> losses;
  for (const Sample& sample : curve) {
    const double before = losses.empty() ? never : losses.back();
    losses.push_back(std::isnan(sample.loss) ? before : std::min(before, sample.loss));
  }
  return losses;
}

constexpr int batches = 8;      // of each node
constexpr double nudge = 0.01;  // of the model's length, to see how its gradient changes

using Numbers = std::vector<float>;

double squared(const Numbers& x) {
  return kernels::dot(x.data(), x.data(), x.size());
}

// x += factor * y
void add(Numbers& x, double factor, Numbers& y) {
  const Term terms[] = {{1, {x.data(), x.size()}}, {static_cast<float>(factor), {y.data(), y.size()}}};
  kernels::combine(x.data(), x.size(), terms);
}

class Surface {
 public:
  explicit Surface(const Pilot& pilot)
      : pilot_(pilot),
        nodes_(pilot.workload().nodes),
        scratch_(pilot.workload().task->scratch()),
        begun_(pilot.workload().task->carried().begun()),
        gradient_(pilot.model().size()) {}

  // The mean gradient there. The means of squared lengths: of batches, and of the nodes' means.
  struct Slope {
    Numbers mean;
    double of_batches = 0, of_nodes = 0;
  };
  Slope at(ConstVec x) {
    Slope slope{Numbers(x.size())};
    for (int node = 0; node < nodes_; ++node) {
      Numbers own(x.size());
      for (int batch = 0; batch < batches; ++batch) {
        take_gradient(node, batch, x);
        slope.of_batches += squared(gradient_) / (nodes_ * batches);
        add(own, 1.0 / batches, gradient_);
      }
      slope.of_nodes += squared(own) / nodes_;
      add(slope.mean, 1.0 / nodes_, own);
    }
    return slope;
  }

 private:
  // Batches behind those that the pilot has seen.
  void take_gradient(int node, int batch, ConstVec x) {
    const PilotSettings& settings = pilot_.settings();
    const long step = settings.steps + batch;
    const Key key = Key(static_cast<std::uint64_t>(settings.seed))
                        .at(static_cast<std::uint64_t>(node))
                        .at(static_cast<std::uint64_t>(step));
    std::fill(gradient_.begin(), gradient_.end(), 0.0f);
    carried_ = begun_;
    pilot_.workload().work->gradient({node, nodes_, step, key}, x, gradient_, {scratch_, carried_});
  }

  const Pilot& pilot_;
  const int nodes_;
  std::vector<std::byte> scratch_;
  const Numbers begun_;
  Numbers carried_, gradient_;
};

}  // namespace

Pilot::Pilot(const PilotSettings& settings, const StopFlag& stop)
    : settings_(settings),
      stop_(stop),
      workload_(make_workload(settings.task, "sim", settings.nodes, settings.seed)),
      sample_(std::max(1L, settings.steps / samples)) {
  Recipe recipe = recipe_with({{"gradients", "dense"}, {"seed", std::to_string(settings.seed)}});
  recipe.inner = settings.inner;
  const Method method = make_method(recipe);
  Run run(method, *workload_.task, *workload_.work, *workload_.world);
  run.options = {.steps = settings.steps, .sample = sample_};
  Curve curve;
  Sink* const sinks[] = {&curve};
  Summary summary;
  workload_.world->run([&](Engine& engine) -> std::unique_ptr<NodeProgram> {
    auto trainer = make_trainer(run, engine, stop_);
    if (engine.rank() > 0) return trainer;
    trainer->pour_into(sinks, &summary);
    return std::make_unique<Keeper>(std::move(trainer), engine, model_);
  });
  losses_ = falling(curve.samples());
  if (!(last_loss() < first_loss())) {
    fail(
        "plan: the loss does not fall in {} steps of the pilot; give it more, or another --inner, or none: "
        "--pilot 0",
        settings.steps);
  }
}

double Pilot::step_s() const {
  return time_step(*workload_.task, *workload_.work, workload_.nodes);
}

std::optional<MoreSteps> Pilot::of(const std::string& name, const Recipe& recipe, double longest) const {
  RunOptions options{.steps = std::lround(longest * static_cast<double>(settings_.steps)), .sample = sample_};
  options.until = Goal{"loss", last_loss()};
  std::optional<Run> run;
  try {
    Recipe seeded = recipe;
    seeded.seed = settings_.seed;  // the batches that parallel SGD had
    run.emplace(workload_, name, seeded, options);
  } catch (const Error&) {
    return std::nullopt;
  }
  Curve curve;
  Sink* const sinks[] = {&curve};
  try {
    run->train(sinks, stop_);
  } catch (const Error&) {  // its parameters are no longer finite
    return MoreSteps{longest, never};
  }
  const std::vector<double> losses = falling(curve.samples());
  const std::size_t middle = losses_.size() / 2;
  const double early = reached(losses, losses_[middle]) / static_cast<double>(middle);
  const double late = reached(losses, last_loss()) / static_cast<double>(losses_.size() - 1);
  if (std::isinf(late)) return MoreSteps{std::max(longest, 1.0), never};
  return MoreSteps{std::min(early, late) / doubt, std::max(early, late) * doubt};
}

theory::Case ProblemConstants::on(double nodes, double beta, double period) const {
  const double scale = std::max(smoothness * fell, 1e-30);
  return {nodes, beta, period, std::sqrt(noise / scale), std::sqrt(unlike / scale)};
}

ProblemConstants problem_constants(const Pilot& pilot) {
  Surface surface(pilot);
  const double nodes = pilot.workload().nodes;
  Numbers x(pilot.model().begin(), pilot.model().end());
  Surface::Slope here = surface.at(x);
  const double steep = squared(here.mean);
  ProblemConstants constants;
  constants.fell = pilot.first_loss() - pilot.last_loss();
  constants.noise = std::max(0.0, (here.of_batches - here.of_nodes) * batches / (batches - 1));
  constants.slope = std::max(0.0, steep - constants.noise / (nodes * batches));
  constants.unlike = std::max(0.0, here.of_nodes - constants.noise / batches - constants.slope);

  const double step = nudge * std::sqrt(squared(x) / std::max(steep, 1e-30));
  add(x, -step, here.mean);
  Surface::Slope there = surface.at(x);
  add(there.mean, -1, here.mean);
  constants.smoothness = std::sqrt(squared(there.mean) / std::max(steep, 1e-30)) / step;
  return constants;
}

}  // namespace tacit
