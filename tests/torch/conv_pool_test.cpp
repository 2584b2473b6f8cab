#include <ATen/Parallel.h>
#include <gtest/gtest.h>
#include <hwy/targets.h>

#include <cmath>

#include "models/torch/layers.h"

namespace tacit::torch::conv_pool_test {
namespace {

// Returns the output and the gradients of images, filters and bias. The reference uses double precision.
std::vector<at::Tensor> differentiate(std::vector<at::Tensor> inputs, bool is_reference) {
  for (at::Tensor& input : inputs)
    input = input.to(is_reference ? at::kDouble : at::kFloat).detach().requires_grad_();
  const at::Tensor output = is_reference
                                ? at::max_pool2d(at::conv2d(inputs[0], inputs[1], inputs[2], 1, 1), 2)
                                : conv_pool(inputs[0], inputs[1], inputs[2]);
  output.relu().square().sum().backward();
  return {output, inputs[0].grad(), inputs[1].grad(), inputs[2].grad()};
}

void expect_matches_libtorch(const at::Tensor& images, std::int64_t out) {
  const std::vector inputs = {images, at::randn({out, images.size(1), 3, 3}), at::randn(out)};
  const auto actual = differentiate(inputs, false), expected = differentiate(inputs, true);
  for (std::size_t k = 0; k < actual.size(); ++k)
    EXPECT_LE((actual[k] - expected[k]).norm().item<double>(), 1e-5 * expected[k].norm().item<double>()) << k;
}

TEST(ConvPool, MatchesLibTorchAtEverySimdWidth) {
  at::set_num_threads(1);
  at::manual_seed(0);
  for (const auto target : hwy::SupportedAndGeneratedTargets()) {
    hwy::SetSupportedTargetsForTest(target);
    for (const auto [in, out, height, width] :
         {std::array{1, 8, 2, 2}, {3, 24, 7, 10}, {8, 16, 6, 5}, {19, 8, 4, 4}}) {
      SCOPED_TRACE(testing::Message() << hwy::TargetName(target) << " with " << in << " channels");
      const at::Tensor images = at::randn({3, in, height, width});
      expect_matches_libtorch(images, out);
      expect_matches_libtorch(images.contiguous(at::MemoryFormat::ChannelsLast), out);
    }
  }
  hwy::SetSupportedTargetsForTest(0);
}

TEST(ConvPool, PropagatesNan) {
  at::set_num_threads(1);
  const at::Tensor images = at::ones({1, 1, 4, 4});
  images[0][0][2][2] = NAN;
  EXPECT_TRUE(conv_pool(images, at::ones({8, 1, 3, 3}), no_bias).isnan().all().item<bool>());
}

}  // namespace
}  // namespace tacit::torch::conv_pool_test
