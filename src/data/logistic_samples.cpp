#include "data/logistic_samples.h"

#include <Eigen/Cholesky>
#include <algorithm>
#include <cmath>

#include "math/losses.h"
#include "math/normals.h"
#include "math/rows.h"

namespace tacit::data {
namespace {

enum SampleDraws : std::uint64_t { truth_draws, feature_draws, label_draws };

std::vector<float> unit_vector(Key key, std::size_t dim) {
  std::vector<double> direction(dim);
  double square = 0;
  for (std::size_t j = 0; j < dim; ++j) {
    direction[j] = key.normal(j);
    square += direction[j] * direction[j];
  }
  std::vector<float> unit(dim);
  for (std::size_t j = 0; j < dim; ++j) unit[j] = static_cast<float>(direction[j] / std::sqrt(square));
  return unit;
}

// Enough rows to estimate the Hessian to within a few percent.
constexpr std::size_t curvature_rows = 25'000;
constexpr std::size_t block = 64;
constexpr int most_steps = 12;
constexpr double flat = 1e-6;

// Every `stride`-th row of a range.
class Sample {
 public:
  Sample(const Table& table, Rows rows, std::size_t every)
      : table_(table),
        rows_(rows),
        every_(every),
        count_((rows.count + every - 1) / every),
        sum_(table.cols()) {}

  // Returns the mean gradient at x. If `hessian` is not null, it must be zero and receives the mean Hessian.
  Eigen::VectorXd gradient(const Eigen::VectorXd& x, Eigen::MatrixXd* curvature) {
    Eigen::VectorXd total = Eigen::VectorXd::Zero(x.size());
    separated_ = true;
    const Eigen::VectorXf at = x.cast<float>();
    for (std::size_t begin = 0; begin < count_; begin += block) {
      const std::size_t size = std::min(block, count_ - begin);
      for (std::size_t k = 0; k < size; ++k) {
        draws_[k] = {table_.row(rows_.first + (begin + k) * every_), 0, k == 0};
      }
      kernels::margins({draws_, size}, table_.cols(), at.data(), slopes_);
      separated_ = separated_ && *std::min_element(slopes_, slopes_ + size) > 0;
      (void)kernels::logistic(slopes_, size);
      kernels::add_rows({draws_, size}, table_.cols(), slopes_, sum_.data());
      for (std::size_t j = 0; j < table_.cols(); ++j) total[static_cast<Eigen::Index>(j)] += sum_[j];
      if (curvature != nullptr) add_curvature(size, *curvature);
    }
    if (curvature != nullptr) *curvature /= static_cast<double>(count_);
    return total / static_cast<double>(count_);
  }

  // Returns whether the last x classified every row correctly, in which case the loss has no minimum.
  [[nodiscard]] bool separated() const { return separated_; }

 private:
  void add_curvature(std::size_t size, Eigen::MatrixXd& curvature) const {
    for (std::size_t k = 0; k < size; ++k) {
      const double slope = slopes_[k];
      const Eigen::Map<const Eigen::VectorXf> row(draws_[k].row, curvature.rows());
      curvature.selfadjointView<Eigen::Lower>().rankUpdate(row.cast<double>(), -slope * (1.0 + slope));
    }
  }

  const Table& table_;
  Rows rows_;
  std::size_t every_, count_;
  std::vector<float> sum_;
  kernels::Draw draws_[block];
  float slopes_[block];
  bool separated_ = false;
};

}  // namespace

void fill_logistic(const LogisticSamples& samples, LogisticKeys keys, Rows rows, Table& table) {
  constexpr std::size_t chunk = kernels::normals_block;  // so that each chunk uses whole blocks of normals
  const std::size_t dim = samples.dim;
  const auto deviation = static_cast<float>(std::sqrt(samples.variance));
  const Key features = keys.samples.at(feature_draws), labels = keys.samples.at(label_draws);
  const std::vector<float> truth = unit_vector(keys.truth.at(truth_draws), dim);
  std::vector<float> normals(chunk * dim);
  for (std::size_t done = 0; done < rows.count; done += chunk) {
    const std::size_t count = std::min(chunk, rows.count - done);
    kernels::normals(features, done / chunk * dim, normals);
    kernels::Draw draws[chunk];
    float heads[chunk];
    for (std::size_t k = 0; k < count; ++k) {
      float* row = table.row(rows.first + done + k);
      for (std::size_t j = 0; j < dim; ++j) row[j] = deviation * normals[k * dim + j];
      draws[k] = {row, 0, false};
    }
    kernels::margins({draws, count}, dim, truth.data(), heads);
    (void)kernels::logistic(heads, count);
    for (std::size_t k = 0; k < count; ++k) {
      // The slope at the margin is P(y = +1) - 1.
      if (labels.uniform(done + k) <= 1.0 + static_cast<double>(heads[k])) continue;
      float* row = table.row(rows.first + done + k);
      for (std::size_t j = 0; j < dim; ++j) row[j] = -row[j];
    }
  }
}

// Runs Newton's method on a subset of the rows, then reuses that approximate Hessian to drive the gradient
// over all rows to zero.
std::optional<std::vector<float>> logistic_minimum(const Table& table, Rows rows) {
  const auto dim = static_cast<Eigen::Index>(table.cols());
  const std::size_t every = std::max<std::size_t>(1, rows.count / curvature_rows);
  Sample some(table, rows, every);
  Sample all(table, rows, 1);
  Eigen::VectorXd x = Eigen::VectorXd::Zero(dim);
  Eigen::LDLT<Eigen::MatrixXd> solver;
  double gap = 1;
  for (int step = 0; step < most_steps && gap > flat; ++step) {
    Eigen::MatrixXd curvature = Eigen::MatrixXd::Zero(dim, dim);
    const Eigen::VectorXd gradient = some.gradient(x, &curvature);
    x -= solver.compute(curvature).solve(gradient);
    gap = gradient.norm();
  }
  gap = 1;
  for (int step = 0; step < most_steps && gap > flat; ++step) {
    const Eigen::VectorXd gradient = all.gradient(x, nullptr);
    x -= solver.solve(gradient);
    gap = gradient.norm();
  }
  if (!x.allFinite() || !(gap < 1e-3) || all.separated()) return std::nullopt;
  const Eigen::VectorXf result = x.cast<float>();
  return std::vector<float>(result.begin(), result.end());
}

}  // namespace tacit::data
