#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <cstddef>
#include <vector>

#include "data/clusters.h"
#include "data/order.h"
#include "math/network.h"
#include "task/task.h"

namespace tacit::task {
namespace {

struct MlpSettings {
  data::Clusters clusters;
  std::size_t hidden = 64;
  std::size_t layers = 2;
  std::size_t samples = 2000;
  std::size_t evaluated = 2000;
  std::size_t batch = 32;
  double mix = 1;
};

std::vector<std::size_t> widths_of(const MlpSettings& settings) {
  std::vector<std::size_t> widths(settings.layers + 1, settings.hidden);
  widths.front() = settings.clusters.features;
  widths.push_back(settings.clusters.classes);
  return widths;
}

class MlpWork final : public Work {
 public:
  MlpWork(const MlpSettings& settings, int nodes, Key run)
      : settings_(settings), layers_(layers_of(widths_of(settings))), order_(run.at(Purpose::batch)) {
    const Key key = run.at(Purpose::data);
    const Key world = key.at(0);
    evaluated_ = draw_clusters(settings.clusters, world, key.at(1), {settings.evaluated});
    for (int node = 0; node < nodes; ++node) {
      shards_.push_back(draw_clusters(settings.clusters, world, key.at(2 + node),
                                      {settings.samples, node, nodes, settings.mix}));
    }
  }

  double gradient(const Place& at, ConstVec x, Vec gradient, const Workspace& workspace) const override {
    Pass pass(layers_, settings_.batch, workspace.scratch);
    const data::Labelled& shard = shards_[at.node];
    for (std::size_t i = 0; i < settings_.batch; ++i) copy(shard, sample_at(at, i), pass.input(i));
    const Vec said = pass.forward(x, settings_.batch);
    const std::size_t classes = layers_.back().out;
    double loss = 0;
    for (std::size_t i = 0; i < settings_.batch; ++i) {
      loss += softmax_loss(said.subspan(i * classes, classes), label(shard, sample_at(at, i)));
    }
    for (float& slope : said) slope /= static_cast<float>(settings_.batch);
    pass.backward(x, settings_.batch, gradient);
    return loss / static_cast<double>(settings_.batch);
  }

  Score score(ConstVec x, int part, int parts, const Workspace& workspace) const override {
    Pass pass(layers_, settings_.batch, workspace.scratch);
    const std::size_t classes = layers_.back().out;
    Score score;
    data::in_batches({settings_.evaluated, part, parts}, settings_.batch,
                     [&](std::size_t first, std::size_t size) {
                       for (std::size_t k = 0; k < size; ++k)
                         copy(evaluated_, first + k * parts, pass.input(k));
                       const Vec said = pass.forward(x, size);
                       for (std::size_t k = 0; k < size; ++k) {
                         add(said.subspan(k * classes, classes), label(evaluated_, first + k * parts), score);
                       }
                     });
    return score;
  }

  long batch_size() const override { return settings_.batch; }
  long steps_per_epoch() const override {
    return (settings_.samples + settings_.batch - 1) / settings_.batch;
  }

 private:
  static std::size_t label(const data::Labelled& from, std::size_t i) { return from.labels[i]; }

  void copy(const data::Labelled& from, std::size_t i, Vec to) const {
    std::copy_n(from.features.row(i), settings_.clusters.features, to.begin());
  }

  std::size_t sample_at(const Place& at, std::size_t i) const {
    const std::uint64_t drawn = at.step * settings_.batch + i;
    return data::in_epochs(order_.at(at.node), settings_.samples, drawn);
  }

  static void add(Vec said, std::size_t label, Score& score) {
    const std::size_t best = std::max_element(said.begin(), said.end()) - said.begin();
    score.correct += best == label ? 1 : 0;
    score.count += 1;
    score.loss += softmax_loss(said, label);
  }

  MlpSettings settings_;
  std::vector<Layer> layers_;
  Key order_;
  data::Labelled evaluated_;
  std::vector<data::Labelled> shards_;
};

class Mlp final : public Task {
 public:
  explicit Mlp(const MlpSettings& settings) : settings_(settings), layers_(layers_of(widths_of(settings))) {}

  Layout layout() const override {
    Layout layout;
    for (std::size_t k = 0; k < layers_.size(); ++k) {
      layout.add(fmt::format("w{}", k), layers_[k].in, layers_[k].out);
      layout.add(fmt::format("b{}", k), 1, layers_[k].out, false);
    }
    return layout;
  }

  // He initialization: weights with variance 2 / fan_in and zero biases.
  void start(Key key, Vec x) const override {
    const Key draws = key.at(Purpose::start);
    std::fill(x.begin(), x.end(), 0.0F);
    for (const Layer& layer : layers_) {
      const double deviation = std::sqrt(2.0 / static_cast<double>(layer.in));
      for (std::size_t i = layer.offset; i < layer.biases(); ++i) {
        x[i] = static_cast<float>(deviation * draws.normal(i));
      }
    }
  }

  bool has_accuracy() const override { return true; }
  bool alike() const override { return settings_.mix == 1; }
  std::size_t scratch() const override { return Pass::bytes(layers_, settings_.batch); }

  std::unique_ptr<Work> on(int nodes, Key key) const override {
    const double rows =
        static_cast<double>(settings_.samples) * nodes + static_cast<double>(settings_.evaluated);
    data::require_memory(data::Table::bytes(rows, settings_.clusters.features),
                         "mlp: the samples of all nodes", "reduce samples");
    return std::make_unique<MlpWork>(settings_, nodes, key);
  }

 private:
  MlpSettings settings_;
  std::vector<Layer> layers_;
};

}  // namespace

std::unique_ptr<Task> make_mlp(Args& args) {
  MlpSettings settings;
  settings.hidden = args.size("hidden", 64, "Width of each hidden layer", 1e5);
  settings.layers = args.size("layers", 2, "Number of hidden layers", 100);
  settings.batch = args.size("batch", 32, "Batch size", 1e6);
  settings.samples = args.size("samples", 2000, "Samples per node", 1e9);
  settings.mix =
      args.number("iid_fraction", 1, "Fraction of a node's samples that come from all classes", between(0, 1));
  settings.clusters.classes = args.size("classes", 10, "Number of classes", 1e5);
  settings.clusters.clusters = args.size("clusters", 3, "Clusters per class", 1e5);
  settings.clusters.features = args.size("features", 32, "Number of features", 1e5);
  settings.clusters.noise = args.number("noise", 1.1, "Standard deviation within a cluster", at_least(0));
  settings.evaluated = args.size("eval_samples", 2000, "Number of held-out samples, shared by all nodes", 1e9);
  return std::make_unique<Mlp>(settings);
}

}  // namespace tacit::task
