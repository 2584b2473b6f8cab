#include <gtest/gtest.h>

#include <cmath>
#include <fstream>
#include <nlohmann/json.hpp>
#include <vector>

#include "all_registered.h"
#include "optimizers/optimizers.h"
#include "paths.h"

namespace tacit::inner_laws {
namespace {

// Runs an optimizer on buffers that this class owns.
class OptimizerHarness {
 public:
  OptimizerHarness(const InnerOptimizer& inner, Layout layout, std::vector<float> start)
      : inner_(inner), layout_(std::move(layout)), x_(std::move(start)), gradient_(x_.size()) {
    state_.resize(static_cast<std::size_t>(inner.num_buffers()), std::vector<float>(x_.size()));
    for (auto& buffer : state_) buffers_.push_back({buffer.data(), buffer.size()});
  }

  // `gradient` maps (index, x) to that element's gradient.
  template <class Gradient>
  void step(long step, long steps, Gradient gradient) {
    for (std::size_t i = 0; i < x_.size(); ++i) gradient_[i] = static_cast<float>(gradient(double(i), x_[i]));
    const InnerStep context{
        {x_.data(), x_.size()}, {gradient_.data(), x_.size()}, buffers_, step, inner_.lr(step, steps)};
    inner_.step(layout_, context);
  }

  [[nodiscard]] const std::vector<float>& x() const { return x_; }

 private:
  const InnerOptimizer& inner_;
  Layout layout_;
  std::vector<float> x_, gradient_;
  std::vector<std::vector<float>> state_;
  std::vector<Buffer> buffers_;
};

double curvature(double i) {
  return 0.5 + 0.1 * i;
}
double target(double i) {
  return std::sin(1 + i);
}

double loss(const std::vector<float>& x) {
  double sum = 0;
  for (std::size_t i = 0; i < x.size(); ++i) {
    sum += curvature(double(i)) * std::pow(x[i] - target(double(i)), 2) / 2;
  }
  return sum;
}

TEST(InnerOptimizers, SolveSmallConvexProblem) {
  Layout layout;
  layout.add("weights", 4, 4);
  layout.add("bias", 1, 4, false);
  const std::vector<std::string> specs = {"sgd(momentum=0.9)", "sgd(momentum=0.9, nesterov=true)",
                                          "adamw(lr=0.01, schedule=cosine)"};
  for (const auto& [name, inner] : all_registered(inner_optimizers(), specs)) {
    const std::vector<float> start(layout.size(), 0.5f);
    OptimizerHarness harness(*inner, layout, start);
    for (long step = 0; step < 8000; ++step) {
      harness.step(step, 8000, [](double i, double x) { return curvature(i) * (x - target(i)); });
    }
    EXPECT_LT(loss(harness.x()), 0.01 * loss(start)) << name;
  }
}

TEST(InnerOptimizers, KeepParametersWithZeroLrOrZeroGradient) {
  Layout layout;
  layout.add("x", 1, 33);
  const std::vector<float> start(33, 0.25f);
  for (const std::string name : {"sgd", "adamw", "lamb"}) {
    for (const std::string settings : {"(lr=0)", "(weight_decay=0)"}) {
      const auto inner = inner_optimizers().make(name + settings);
      OptimizerHarness harness(*inner, layout, start);
      const double gradient = settings == "(lr=0)" ? 1 : 0;
      for (long step = 0; step < 3; ++step) harness.step(step, 3, [&](double, double) { return gradient; });
      EXPECT_EQ(harness.x(), start) << name << settings;
    }
  }
}

TEST(InnerOptimizers, MatchReferenceImplementation) {
  std::ifstream file(test::source_path("/tests/golden/inner.json"));
  const auto golden = nlohmann::json::parse(file);
  Layout layout;
  for (const auto& part : golden["parts"])
    layout.add(part["name"], part["rows"], part["cols"], part["decay"]);
  const long steps = golden["steps"];
  for (const auto& expected : golden["cases"]) {
    const std::string spec = expected["inner"];
    const auto inner = inner_optimizers().make(spec);
    OptimizerHarness harness(*inner, layout, golden["start"].get<std::vector<float>>());
    for (long step = 0; step < steps; ++step) {
      harness.step(step, steps, [&](double i, double x) {
        return curvature(i) * (x - target(i)) + 0.3 * std::cos(0.7 * double(step) + 1.3 * i);
      });
      const auto want = expected["x"].find(std::to_string(step + 1));
      if (want == expected["x"].end()) continue;
      for (std::size_t i = 0; i < layout.size(); ++i) {
        EXPECT_NEAR(harness.x()[i], (*want)[i].get<double>(), 2e-6)
            << spec << " step " << step + 1 << " at " << i;
      }
    }
  }
}

TEST(Sgd, RejectsNesterovWithoutMomentum) {
  EXPECT_THROW((void)inner_optimizers().make("sgd(nesterov=true)"), RuntimeError);
}

}  // namespace
}  // namespace tacit::inner_laws
