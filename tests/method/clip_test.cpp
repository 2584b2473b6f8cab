#include <gtest/gtest.h>

#include <cmath>

#include "harness.h"

namespace tacit::test::clip_test {
namespace {

// Returns the distance that a single node moves in its first step.
double first_step_length(const std::string& inner) {
  const auto end = [](const std::string& optimizer) {
    return run_case({"inner = \"" + optimizer + "\"", "quadratic(dim=9)", "sim(nodes=1)", 1, 1})
        .parameters[0];
  };
  const auto from = end("sgd(lr=0)"), to = end(inner);
  double squares = 0;
  for (std::size_t i = 0; i < from.size(); ++i) squares += std::pow(static_cast<double>(to[i]) - from[i], 2);
  return std::sqrt(squares);
}

TEST(Clip, ScalesDownOnlyGradientsAboveTheMaximumNorm) {
  EXPECT_GT(first_step_length("sgd(lr=1)"), 0.5);
  EXPECT_NEAR(first_step_length("sgd(lr=1, clip=0.25)"), 0.25, 1e-6);
  EXPECT_EQ(first_step_length("sgd(lr=1, clip=100)"), first_step_length("sgd(lr=1)"));
}

}  // namespace
}  // namespace tacit::test::clip_test
