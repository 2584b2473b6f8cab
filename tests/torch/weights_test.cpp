#include "models/torch/weights.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "models/torch/layers.h"

namespace tacit::torch::weights_test {
namespace {

TEST(Weights, AliasNodeMemory) {
  Weights weights;
  const at::Tensor& matrix = weights.matrix("matrix", {3, 2});
  const at::Tensor& bias = weights.vector("bias", 3, 0);
  const auto& running = weights.statistics("norm", 3);
  std::vector<float> x(9, 0.5F), gradient(9), buffers(6);
  weights.bind({x, gradient, buffers});

  at::linear(at::ones({1, 2}), matrix, bias).sum().backward();

  EXPECT_EQ(matrix.data_ptr<float>(), x.data());
  EXPECT_EQ(bias.data_ptr<float>(), x.data() + 6);
  EXPECT_EQ(matrix.grad().data_ptr<float>(), gradient.data());
  EXPECT_EQ(bias.grad().data_ptr<float>(), gradient.data() + 6);
  EXPECT_EQ(running.mean.data_ptr<float>(), buffers.data());
  EXPECT_EQ(running.variance.data_ptr<float>(), buffers.data() + 3);
  EXPECT_EQ(gradient, std::vector<float>(9, 1));
}

// Simulates the oneDNN bug that Debian 13 has on some processors.
TEST(Convolutions, DisableOnednnIfItsGradientsAreWrong) {
  const auto is_on = [] { return at::globalContext().userEnabledMkldnn(); };
  EXPECT_STREQ(check_convolutions([] { return at::ones({3}); }), "");
  EXPECT_TRUE(is_on());
  EXPECT_THAT(check_convolutions([&] { return at::full({3}, is_on() ? 0.06 : 1); }),
              testing::HasSubstr("oneDNN"));
  EXPECT_FALSE(is_on());
  at::globalContext().setUserEnabledMkldnn(true);
}

}  // namespace
}  // namespace tacit::torch::weights_test
