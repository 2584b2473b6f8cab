#include <gtest/gtest.h>

#include <algorithm>

#include "models/torch/weights.h"

namespace tacit::torch::watch_test {
namespace {

TEST(GradientTracker, ReportsFinalGradientsBackToFront) {
  Weights weights;
  const at::Tensor &first = weights.matrix("first", {2, 2}), &second = weights.matrix("second", {2, 2});
  std::vector<float> x(8, 0.5F), gradient(8), seen;
  std::vector<std::size_t> reported;
  const GradientReadyCallback on_ready = [&](std::size_t from) {
    reported.push_back(from);
    seen.insert(seen.begin(), gradient.begin() + static_cast<std::ptrdiff_t>(from),
                gradient.end() - static_cast<std::ptrdiff_t>(seen.size()));
  };
  for (int step = 0; step < 2; ++step) {
    std::fill(gradient.begin(), gradient.end(), 0.0F);
    reported.clear();
    seen.clear();
    weights.bind({x, gradient, {}, &on_ready});
    at::linear(at::linear(at::ones({1, 2}), first), second).sum().backward();
    EXPECT_EQ(reported, (std::vector<std::size_t>{4, 0}));
    EXPECT_EQ(seen, gradient);
  }
  weights.bind({x, gradient, {}});
  at::linear(at::ones({1, 2}), first).sum().backward();
  EXPECT_EQ(reported.size(), 2U) << "no callback was registered";
}

}  // namespace
}  // namespace tacit::torch::watch_test
