#include <vector>

#include "base/error.h"
#include "data/table.h"
#include "kernels/losses.h"
#include "tasks/factories.h"
#include "tasks/task.h"

namespace tacit::task {
namespace {

struct QuadraticSettings {
  std::size_t dim = 1000;
  std::size_t rows = 1;
  double heterogeneity = 1;
  double noise = 0;
  bool flat = false;
};

// f_i(x) = |x - c_i|^2 / 2.
class ShardedQuadratic final : public ShardedTask {
 public:
  ShardedQuadratic(const QuadraticSettings& settings, int nodes, Key run)
      : settings_(settings), nodes_(nodes), optimum_(settings.dim) {
    const Key key = run.at(Purpose::data);
    const std::size_t per_node = settings.flat ? 1 : settings.dim;
    centers_.resize(nodes * per_node);
    for (std::size_t i = 0; i < centers_.size(); ++i) {
      centers_[i] = static_cast<float>(settings.heterogeneity * key.at(i / per_node).normal(i % per_node));
    }
    for (std::size_t j = 0; j < settings.dim; ++j) {
      double sum = 0;
      for (int node = 0; node < nodes; ++node) sum += center(node)[settings.flat ? 0 : j];
      optimum_[j] = static_cast<float>(sum / nodes);
    }
  }

  double gradient(const BatchId& batch_id, ConstVec x, Vec gradient,
                  const Workspace& /*workspace*/) const override {
    const double loss = loss_and_gradient(x, batch_id.node, gradient);
    if (settings_.noise > 0) {
      const Key key = batch_id.key.at(Purpose::noise);
      for (std::size_t j = 0; j < gradient.size(); ++j) {
        gradient[j] += static_cast<float>(settings_.noise * key.normal(j));
      }
    }
    return loss;
  }

  Score evaluate(ConstVec x, int part, int parts, const Workspace& workspace) const override {
    const Vec difference(reinterpret_cast<float*>(workspace.scratch.data()), settings_.dim);
    Score score;
    for (int node = part; node < nodes_; node += parts) {
      score.loss += loss_and_gradient(x, node, difference);
      score.count += 1;
    }
    return score;
  }

  ConstVec optimum() const override { return optimum_; }

 private:
  const float* center(int node) const {
    return centers_.data() + node * (settings_.flat ? 1 : settings_.dim);
  }

  double loss_and_gradient(ConstVec x, int node, Vec difference) const {
    const float* target = center(node);
    return 0.5 * (settings_.flat ? kernels::squared_error(*target, x.data(), difference.data(), x.size())
                                 : kernels::squared_error(target, x.data(), difference.data(), x.size()));
  }

  QuadraticSettings settings_;
  int nodes_;
  std::vector<float> centers_;
  std::vector<float> optimum_;
};

class Quadratic final : public Task {
 public:
  explicit Quadratic(const QuadraticSettings& settings) : settings_(settings) {}

  Layout layout() const override {
    Layout layout;
    layout.add("x", settings_.rows, settings_.dim / settings_.rows);
    return layout;
  }
  std::size_t scratch_bytes() const override { return settings_.dim * sizeof(float); }

  bool is_iid() const override { return settings_.heterogeneity == 0; }
  std::unique_ptr<ShardedTask> shard(int nodes, Key key) const override {
    const double floats = settings_.flat ? 1.0 : static_cast<double>(settings_.dim);
    data::require_memory(floats * nodes * sizeof(float), "quadratic: the centers of all nodes",
                         "reduce dim or set flat=true");
    return std::make_unique<ShardedQuadratic>(settings_, nodes, key);
  }

 private:
  QuadraticSettings settings_;
};

}  // namespace

std::unique_ptr<Task> make_quadratic(Args& args) {
  QuadraticSettings settings;
  settings.dim = args.size("dim", 1000, "Number of parameters", 1e12);
  settings.rows = args.size("rows", 1, "Rows of the parameter matrix, for codecs that use its shape", 1e10);
  if (settings.dim % settings.rows != 0) {
    fail("quadratic: {} parameters cannot be split into {} rows; use dim={}", settings.dim, settings.rows,
         (settings.dim / settings.rows + 1) * settings.rows);
  }
  settings.heterogeneity =
      args.number("heterogeneity", 1, "Standard deviation of the nodes' centers", at_least(0));
  settings.noise =
      args.number("noise", 0, "Standard deviation of the noise on each gradient element", at_least(0));
  settings.flat = args.flag("flat", false, "Use the same value for all coordinates of a node's center");
  return std::make_unique<Quadratic>(settings);
}

}  // namespace tacit::task
