#include "kernels/losses.h"

#include <algorithm>
#include <cmath>
#include <limits>

#include "base/key.h"
#include "every_target.h"

namespace tacit::kernels::losses_test {
namespace {

constexpr std::size_t sizes[] = {0, 1, 5, 15, 16, 17, 50, 333, 9000};

std::vector<float> random_vector(std::size_t size, double scale) {
  std::vector<float> result(size);
  for (std::size_t i = 0; i < size; ++i) result[i] = static_cast<float>(scale * Key(4).normal(i));
  return result;
}

TEST(LogisticLoss, LossAndGradientMatchFormula) {
  test::on_every_target([] {
    for (const double scale : {0.01, 1.0, 30.0}) {
      for (const std::size_t size : sizes) {
        const std::vector<float> z = random_vector(size, scale);
        std::vector<float> gradients = z;
        double expected = 0;
        for (const float value : z) expected += std::log1p(std::exp(-static_cast<double>(value)));
        EXPECT_NEAR(logistic(gradients.data(), size), expected, 2e-7 * expected);
        for (std::size_t i = 0; i < size; ++i) {
          const double gradient = -1 / (1 + std::exp(static_cast<double>(z[i])));
          const double min_magnitude = 1.7e-38;  // smaller magnitudes are clamped to this
          ASSERT_NEAR(gradients[i], gradient, std::max(-4e-7 * gradient, min_magnitude))
              << "at margin " << z[i];
        }
      }
    }
  });
}

TEST(LogisticLoss, IsBitwiseIdenticalAcrossSimdTargets) {
  for (const std::size_t size : sizes) {
    test::expect_same_on_every_target([size] {
      std::vector<float> z = random_vector(size, 5);
      const double loss = logistic(z.data(), size);
      z.push_back(static_cast<float>(loss));
      z.push_back(static_cast<float>(loss - static_cast<float>(loss)));
      return z;
    });
  }
}

TEST(LogisticLoss, HandlesHugeMarginsAndPropagatesNan) {
  std::vector<float> z = {1e30F, -1e30F};
  EXPECT_NEAR(logistic(z.data(), 2), 1e30, 1e24);
  EXPECT_NEAR(z[0], 0, 1e-37);
  EXPECT_EQ(z[1], -1);
  for (const float bad : {std::numeric_limits<float>::quiet_NaN(), std::numeric_limits<float>::infinity()}) {
    std::vector<float> broken = {1, bad};
    EXPECT_TRUE(std::isnan(logistic(broken.data(), 2)));
    EXPECT_TRUE(std::isnan(broken[1]));
  }
}

TEST(SquaredError, ReturnsDifferenceAndSquaredNorm) {
  test::on_every_target([] {
    for (const std::size_t size : sizes) {
      const std::vector<float> x = random_vector(size, 1);
      const std::vector<float> center = random_vector(size + 1, 2);
      std::vector<float> diff(size + 1, 99);
      double expected = 0;
      for (std::size_t i = 0; i < size; ++i)
        expected += std::pow(static_cast<double>(x[i] - center[i + 1]), 2);
      EXPECT_NEAR(squared_error(center.data() + 1, x.data(), diff.data(), size), expected, 1e-12 * expected);
      for (std::size_t i = 0; i < size; ++i) ASSERT_EQ(diff[i], x[i] - center[i + 1]);
      EXPECT_EQ(diff[size], 99) << "wrote past the end";
      squared_error(0.5F, x.data(), diff.data(), size);
      for (std::size_t i = 0; i < size; ++i) ASSERT_EQ(diff[i], x[i] - 0.5F);
    }
  });
}

TEST(SquaredError, IsBitwiseIdenticalAcrossSimdTargets) {
  test::expect_same_on_every_target([] {
    const std::vector<float> x = random_vector(333, 1);
    std::vector<float> diff(333);
    const double sum = squared_error(0.3F, x.data(), diff.data(), diff.size());
    diff.push_back(static_cast<float>(sum));
    diff.push_back(static_cast<float>(sum - static_cast<float>(sum)));
    return diff;
  });
}

TEST(Exponential, MatchesStdExpDownToClamp) {
  test::on_every_target([] {
    std::vector<float> x(1000);
    for (std::size_t i = 0; i < x.size(); ++i) x[i] = -0.1F * static_cast<float>(i);
    std::vector<float> e = x;
    exponential(e.data(), e.size());
    for (std::size_t i = 0; i < x.size(); ++i) {
      const double expected = std::exp(std::max(-87.0, static_cast<double>(x[i])));
      ASSERT_NEAR(e[i], expected, 2e-7 * expected) << "at " << x[i];
    }
    EXPECT_EQ(e[0], 1.0F);
  });
}

}  // namespace
}  // namespace tacit::kernels::losses_test
