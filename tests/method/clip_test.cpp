#include <gtest/gtest.h>

#include <cmath>

#include "harness.h"

namespace tacit::test::clip_test {
namespace {

// Returns the distance that a single node moves in its first step.
double moved(const std::string& inner) {
  const auto end = [](const std::string& optimizer) {
    return play({"inner = \"" + optimizer + "\"", "quadratic(dim=9)", "sim(nodes=1)", 1, 1}).parameters[0];
  };
  const auto from = end("sgd(rate=0)"), to = end(inner);
  double squares = 0;
  for (std::size_t i = 0; i < from.size(); ++i) squares += std::pow(static_cast<double>(to[i]) - from[i], 2);
  return std::sqrt(squares);
}

TEST(Clip, ScalesDownOnlyGradientsAboveTheMaximumNorm) {
  EXPECT_GT(moved("sgd(rate=1)"), 0.5);
  EXPECT_NEAR(moved("sgd(rate=1, clip=0.25)"), 0.25, 1e-6);
  EXPECT_EQ(moved("sgd(rate=1, clip=100)"), moved("sgd(rate=1)"));
}

}  // namespace
}  // namespace tacit::test::clip_test
