#include "data/logistic_samples.h"

#include <Eigen/Cholesky>
#include <algorithm>
#include <cmath>

#include "kernels/losses.h"
#include "kernels/normals.h"
#include "kernels/rows.h"

namespace tacit::data {
namespace {

enum SampleStream : std::uint64_t { truth_stream, feature_stream, label_stream };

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
constexpr std::size_t hessian_rows = 25'000;
constexpr std::size_t block = 64;
constexpr int max_steps = 12;
constexpr double tolerance = 1e-6;

// Every `stride`-th row of a range.
class RowSubset {
 public:
  RowSubset(const Table& table, Rows rows, std::size_t stride)
      : table_(table),
        rows_(rows),
        stride_(stride),
        count_((rows.count + stride - 1) / stride),
        sum_(table.cols()) {}

  // Returns the mean gradient at x. If `hessian` is not null, it must be zero and receives the mean Hessian.
  Eigen::VectorXd gradient(const Eigen::VectorXd& x, Eigen::MatrixXd* hessian) {
    Eigen::VectorXd total = Eigen::VectorXd::Zero(x.size());
    separated_ = true;
    const Eigen::VectorXf at = x.cast<float>();
    for (std::size_t begin = 0; begin < count_; begin += block) {
      const std::size_t size = std::min(block, count_ - begin);
      for (std::size_t k = 0; k < size; ++k) {
        block_rows_[k] = {table_.row(rows_.first + (begin + k) * stride_), 0, k == 0};
      }
      kernels::margins({block_rows_, size}, table_.cols(), at.data(), slopes_);
      separated_ = separated_ && *std::min_element(slopes_, slopes_ + size) > 0;
      (void)kernels::logistic(slopes_, size);
      kernels::add_rows({block_rows_, size}, table_.cols(), slopes_, sum_.data());
      for (std::size_t j = 0; j < table_.cols(); ++j) total[static_cast<Eigen::Index>(j)] += sum_[j];
      if (hessian != nullptr) add_hessian(size, *hessian);
    }
    if (hessian != nullptr) *hessian /= static_cast<double>(count_);
    return total / static_cast<double>(count_);
  }

  // Returns whether the last x classified every row correctly, in which case the loss has no minimum.
  [[nodiscard]] bool separated() const { return separated_; }

 private:
  void add_hessian(std::size_t size, Eigen::MatrixXd& hessian) const {
    for (std::size_t k = 0; k < size; ++k) {
      const double slope = slopes_[k];
      const Eigen::Map<const Eigen::VectorXf> row(block_rows_[k].row, hessian.rows());
      hessian.selfadjointView<Eigen::Lower>().rankUpdate(row.cast<double>(), -slope * (1.0 + slope));
    }
  }

  const Table& table_;
  Rows rows_;
  std::size_t stride_, count_;
  std::vector<float> sum_;
  kernels::SampledRow block_rows_[block];
  float slopes_[block];
  bool separated_ = false;
};

}  // namespace

void fill_logistic(const LogisticSamples& samples, LogisticKeys keys, Rows rows, Table& table) {
  constexpr std::size_t chunk = kernels::normals_block;  // so that each chunk uses whole blocks of normals
  const std::size_t dim = samples.dim;
  const auto stddev = static_cast<float>(std::sqrt(samples.variance));
  const Key features = keys.samples.at(feature_stream), labels = keys.samples.at(label_stream);
  const std::vector<float> truth = unit_vector(keys.truth.at(truth_stream), dim);
  std::vector<float> normals(chunk * dim);
  for (std::size_t done = 0; done < rows.count; done += chunk) {
    const std::size_t count = std::min(chunk, rows.count - done);
    kernels::normals(features, done / chunk * dim, normals);
    kernels::SampledRow block_rows[chunk];
    float slopes[chunk];
    for (std::size_t k = 0; k < count; ++k) {
      float* row = table.row(rows.first + done + k);
      for (std::size_t j = 0; j < dim; ++j) row[j] = stddev * normals[k * dim + j];
      block_rows[k] = {row, 0, false};
    }
    kernels::margins({block_rows, count}, dim, truth.data(), slopes);
    (void)kernels::logistic(slopes, count);
    for (std::size_t k = 0; k < count; ++k) {
      // The slope at the margin is P(y = +1) - 1.
      if (labels.uniform(done + k) <= 1.0 + static_cast<double>(slopes[k])) continue;
      float* row = table.row(rows.first + done + k);
      for (std::size_t j = 0; j < dim; ++j) row[j] = -row[j];
    }
  }
}

// Runs Newton's method on a subset of the rows, then reuses that approximate Hessian to drive the gradient
// over all rows to zero.
std::optional<std::vector<float>> logistic_minimum(const Table& table, Rows rows) {
  const auto dim = static_cast<Eigen::Index>(table.cols());
  const std::size_t stride = std::max<std::size_t>(1, rows.count / hessian_rows);
  RowSubset subset(table, rows, stride);
  RowSubset all(table, rows, 1);
  Eigen::VectorXd x = Eigen::VectorXd::Zero(dim);
  Eigen::LDLT<Eigen::MatrixXd> solver;
  double gradient_norm = 1;
  for (int step = 0; step < max_steps && gradient_norm > tolerance; ++step) {
    Eigen::MatrixXd hessian = Eigen::MatrixXd::Zero(dim, dim);
    const Eigen::VectorXd gradient = subset.gradient(x, &hessian);
    x -= solver.compute(hessian).solve(gradient);
    gradient_norm = gradient.norm();
  }
  gradient_norm = 1;
  for (int step = 0; step < max_steps && gradient_norm > tolerance; ++step) {
    const Eigen::VectorXd gradient = all.gradient(x, nullptr);
    x -= solver.solve(gradient);
    gradient_norm = gradient.norm();
  }
  if (!x.allFinite() || !(gradient_norm < 1e-3) || all.separated()) return std::nullopt;
  const Eigen::VectorXf result = x.cast<float>();
  return std::vector<float>(result.begin(), result.end());
}

}  // namespace tacit::data
