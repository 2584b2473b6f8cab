#include <gtest/gtest.h>

#include <Eigen/SVD>
#include <cmath>
#include <vector>

#include "base/key.h"
#include "base/memory_archive.h"
#include "compressed_nodes.h"
#include "every_target.h"

namespace tacit::powersgd_test {
namespace {

using test::CompressedNodes;
using test::Vectors;
using Matrix = Eigen::Matrix<float, Eigen::Dynamic, Eigen::Dynamic, Eigen::RowMajor>;

std::vector<float> random_vector(std::uint64_t seed, std::size_t count) {
  std::vector<float> result(count);
  for (std::size_t i = 0; i < count; ++i) result[i] = float(Key{seed}.normal(i));
  return result;
}

Layout matrix(std::size_t rows, std::size_t cols) {
  Layout layout;
  layout.add("m", rows, cols);
  return layout;
}

Matrix as_matrix(const Layout& layout, const std::vector<float>& x) {
  return Eigen::Map<const Matrix>(x.data(), Eigen::Index(layout.tensors[0].rows),
                                  Eigen::Index(layout.tensors[0].cols));
}

std::vector<float> difference(std::vector<float> a, const std::vector<float>& b) {
  for (std::size_t i = 0; i < a.size(); ++i) a[i] -= b[i];
  return a;
}

double norm(const std::vector<float>& x) {
  double sum = 0;
  for (const float value : x) sum += double(value) * value;
  return std::sqrt(sum);
}

// u v^T
std::vector<float> outer_product(const Layout& layout, std::uint64_t seed) {
  const auto u = random_vector(seed, layout.tensors[0].rows),
             v = random_vector(seed + 1, layout.tensors[0].cols);
  std::vector<float> result;
  for (const float left : u) {
    for (const float right : v) result.push_back(left * right);
  }
  return result;
}

// Returns two different vectors with the given mean.
Vectors pair_with_mean(const std::vector<float>& mean) {
  const auto noise = random_vector(99, mean.size());
  Vectors result{mean, mean};
  for (std::size_t i = 0; i < mean.size(); ++i) {
    result[0][i] += noise[i];
    result[1][i] -= noise[i];
  }
  return result;
}

TEST(PowerSgd, IsExactIfMeanHasLowRank) {
  for (const std::string spec : {"powersgd(rank=1)", "powersgd(rank=2)", "powersgd(rank=4)"}) {
    const Layout layout = matrix(40, 30);
    const auto codec = codecs().make(spec);
    const auto mean = outer_product(layout, 3);
    CompressedNodes nodes(*codec, layout, 2);
    const auto averaged = nodes.average(0, pair_with_mean(mean));
    EXPECT_LT(norm(difference(averaged[0], mean)), 2e-5 * norm(mean)) << spec;
    EXPECT_EQ(averaged[0], averaged[1]);
  }
}

TEST(PowerSgd, ConvergesToBestApproximationOfConstantMatrix) {
  for (const auto& [rows, cols] : {std::pair<std::size_t, std::size_t>{60, 20}, {20, 60}}) {
    const Layout layout = matrix(rows, cols);
    // Each term is half the previous one, so 60 rounds separate the second singular value from the third.
    Matrix m = Matrix::Zero(Eigen::Index(rows), Eigen::Index(cols));
    for (std::uint64_t k = 0; k < 8; ++k) {
      m += float(std::pow(0.5, k)) * as_matrix(layout, outer_product(layout, 2 * k));
    }
    const std::vector<float> x(m.data(), m.data() + m.size());
    const auto codec = codecs().make("powersgd(rank=2)");
    CompressedNodes nodes(*codec, layout, 2);
    std::vector<float> averaged;
    for (long step = 0; step < 60; ++step) averaged = nodes.average(step, {x, x}, 0)[0];
    const Eigen::JacobiSVD<Eigen::MatrixXf> svd(m, Eigen::ComputeThinU | Eigen::ComputeThinV);
    const Matrix best = svd.matrixU().leftCols(2) * svd.singularValues().head(2).asDiagonal() *
                        svd.matrixV().leftCols(2).transpose();
    EXPECT_LT((as_matrix(layout, averaged) - best).norm(), 1e-5f * best.norm());
  }
}

TEST(PowerSgd, LimitsRankToMatrixDimensions) {
  const Layout layout = matrix(3, 200);
  const auto codec = codecs().make("powersgd(rank=50, min_compression=1)");
  EXPECT_EQ(codec->message_bytes(layout), 4u * 3 * 200) << "rank 3 would be larger than the matrix itself";
  const auto ranks = codecs().make("powersgd(rank=2, min_compression=1)");
  EXPECT_EQ(ranks->message_bytes(layout), 4u * 2 * (3 + 200));
  EXPECT_EQ(ranks->message_bytes(matrix(2, 200)), 4u * 2 * 200);
}

TEST(PowerSgd, SendsVectorsAndSmallMatricesUncompressed) {
  Layout layout;
  layout.add("bias", 1, 50);
  layout.add("column", 50, 1);
  layout.add("small", 5, 4);
  const auto codec = codecs().make("powersgd(rank=2)");
  EXPECT_EQ(codec->message_bytes(layout), 4 * layout.size());
  CompressedNodes nodes(*codec, layout, 2);
  const auto x = random_vector(1, layout.size());
  EXPECT_EQ(nodes.average(0, {x, x})[0], x);
  EXPECT_EQ(nodes.residuals[1], std::vector<float>(x.size()));
}

TEST(PowerSgd, RecoversFromZeroGradients) {
  const Layout layout = matrix(30, 30);
  const auto codec = codecs().make("powersgd(rank=2)");
  CompressedNodes nodes(*codec, layout, 2);
  const std::vector<float> zero(layout.size());
  EXPECT_EQ(nodes.average(0, {zero, zero})[0], zero);
  const auto mean = outer_product(layout, 3);
  EXPECT_LT(norm(difference(nodes.average(1, {mean, mean})[0], mean)), 1e-5 * norm(mean));
}

TEST(PowerSgd, ResidualIsLocalCompressionError) {
  const Layout layout = matrix(40, 30);
  const auto codec = codecs().make("powersgd(rank=2)");
  CompressedNodes nodes(*codec, layout, 2);
  Vectors left(2);
  for (long step = 0; step < 3; ++step) {
    const Vectors inputs{random_vector(10 + std::uint64_t(step), layout.size()),
                         random_vector(20 + std::uint64_t(step), layout.size())};
    const Vectors before = nodes.residuals;
    nodes.average(step, inputs, 0.5f);
    for (std::size_t k = 0; k < 2; ++k) {
      std::vector<float> want(layout.size());
      nodes.compressors[k]->decode(nodes.messages[k], -1, want);
      for (std::size_t i = 0; i < want.size(); ++i) want[i] += inputs[k][i] + 0.5f * before[k][i];
      EXPECT_LT(norm(difference(nodes.residuals[k], want)), 1e-5 * norm(want));
    }
  }
}

TEST(PowerSgd, MeanResidualIsErrorOfMean) {
  const Layout layout = matrix(40, 30);
  const auto codec = codecs().make("powersgd(rank=2)");
  CompressedNodes nodes(*codec, layout, 2);
  const Vectors inputs{random_vector(1, layout.size()), random_vector(2, layout.size())};
  const auto averaged = nodes.average(0, inputs)[0];
  for (std::size_t i = 0; i < averaged.size(); ++i) {
    const float left = (nodes.residuals[0][i] + nodes.residuals[1][i]) / 2;
    ASSERT_NEAR(averaged[i] + left, (inputs[0][i] + inputs[1][i]) / 2, 1e-5);
  }
}

TEST(PowerSgd, IsBitwiseIdenticalAcrossSimdTargets) {
  Layout layout = matrix(37, 41);
  layout.add("bias", 1, 41);
  layout.add("wide", 3, 1001);
  const auto codec = codecs().make("powersgd(rank=2, min_compression=1)");
  test::expect_same_on_every_target([&] {
    CompressedNodes nodes(*codec, layout, 2);
    std::vector<float> all;
    for (long step = 0; step < 3; ++step) {
      const auto averaged =
          nodes.average(step, {random_vector(1, layout.size()), random_vector(2, layout.size())})[0];
      all.insert(all.end(), averaged.begin(), averaged.end());
    }
    all.insert(all.end(), nodes.residuals[0].begin(), nodes.residuals[0].end());
    return all;
  });
}

}  // namespace
}  // namespace tacit::powersgd_test
