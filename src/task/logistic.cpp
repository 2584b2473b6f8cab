#include <fmt/format.h>

#include <algorithm>
#include <cassert>
#include <vector>

#include "data/logistic_samples.h"
#include "math/losses.h"
#include "math/rows.h"
#include "task/task.h"

namespace tacit::task {
namespace {

constexpr std::size_t draws_at_once = 64;

struct LogisticSettings {
  data::LogisticSamples samples;
  bool iid = false;         // all nodes share one ground truth
  std::size_t rows = 8000;  // per node
  std::size_t batch = 1;
  int trials = 1;
};

std::size_t draws_of(const LogisticSettings& settings) {
  return settings.trials * settings.batch;
}

// Identifies the prefetched batch. Stored at the start of a thread's scratch memory, followed by the batch's
// rows.
struct Ahead {
  bool known;
  int node, last_node;
  Key key;
};

class LogisticWork final : public Work {
 public:
  LogisticWork(const LogisticSettings& settings, int nodes, Key run)
      : settings_(settings),
        nodes_(nodes),
        run_(run),
        table_(settings.trials * nodes_ * settings.rows, settings.samples.dim) {
    for (int trial = 0; trial < settings.trials; ++trial) make(trial);
    // The optimum is reported only if every trial has one.
    if (optimum_.size() != settings.trials * dim()) optimum_.clear();
  }

  double gradient(const Place& at, ConstVec x, Vec gradient, const Workspace& workspace) const override {
    auto& ahead = *reinterpret_cast<Ahead*>(workspace.scratch.data());
    const std::span draws(reinterpret_cast<kernels::Draw*>(&ahead + 1), draws_of(settings_));
    const Key key = at.key.at(Purpose::batch);
    if (!ahead.known || ahead.key != key || ahead.node != at.node) draw(key, at.node, 0, draws);
    guess_next(at, ahead);
    double loss = 0;
    for (std::size_t first = 0; first < draws.size(); first += draws_at_once) {
      const std::size_t size = std::min(draws_at_once, draws.size() - first);
      kernels::Draw now[draws_at_once];
      std::copy_n(&draws[first], size, now);
      draw(ahead.key, ahead.node, first, draws.subspan(first, size));
      // Prefetching the next batch's rows hides memory latency and halves the step time. It is done in three
      // parts because a core stalls when too many prefetches are outstanding.
      const auto ask = [&](std::size_t part) {
        for (std::size_t k = part * size / 3; k < (part + 1) * size / 3; ++k) {
          __builtin_prefetch(draws[first + k].row);
        }
      };
      float slopes[draws_at_once];
      ask(0);
      kernels::margins({now, size}, dim(), x.data(), slopes);
      ask(1);
      loss += kernels::logistic(slopes, size);
      ask(2);
      if (settings_.batch > 1) {
        for (float& slope : std::span(slopes, size)) slope /= static_cast<float>(settings_.batch);
      }
      kernels::add_rows({now, size}, dim(), slopes, gradient.data());
    }
    return loss / static_cast<double>(draws.size());
  }

  Score score(ConstVec x, int part, int parts, const Workspace& /*workspace*/) const override {
    Score score;
    for (int trial = 0; trial < settings_.trials; ++trial) {
      for (std::size_t node = part; node < nodes_; node += parts) {
        score.loss += loss(x, trial, (trial * nodes_ + node) * settings_.rows);
        score.count += static_cast<double>(settings_.rows);
      }
    }
    return score;
  }

  ConstVec optimum() const override { return optimum_; }

 private:
  std::size_t dim() const { return settings_.samples.dim; }

  void make(int trial) {
    const Key key = run_.at(Purpose::data).at(trial);
    const std::size_t first = trial * nodes_ * settings_.rows;
    for (std::size_t node = 0; node < nodes_; ++node) {
      const data::Rows own{first + node * settings_.rows, settings_.rows};
      const Key samples = key.at(node);
      fill_logistic(settings_.samples, {settings_.iid ? key : samples, samples}, own, table_);
    }
    const auto minimum = logistic_minimum(table_, {first, nodes_ * settings_.rows});
    if (minimum) optimum_.insert(optimum_.end(), minimum->begin(), minimum->end());
  }

  // Samples the rows at positions first, first + 1, ... of a batch. Each 64-bit random value yields two rows.
  void draw(Key key, int node, std::size_t first, std::span<kernels::Draw> draws) const {
    const std::uint64_t count = settings_.rows;
    std::size_t trial = first / settings_.batch, in_batch = first % settings_.batch;
    const float* own = table_.row((trial * nodes_ + node) * settings_.rows);
    for (std::size_t k = 0; k < draws.size(); ++k) {
      const std::uint64_t half = key.bits((first + k) / 2) >> (32 * ((first + k) % 2)) & 0xffffffffU;
      draws[k] = {own + (half * count >> 32) * table_.stride(), trial * dim(), in_batch == 0};
      if (++in_batch < settings_.batch) continue;
      in_batch = 0;
      ++trial;
      own += nodes_ * settings_.rows * table_.stride();
    }
  }

  // Predicts the next batch on this thread. Backends either iterate over the nodes or run one node for many
  // steps, so the last pattern is assumed to repeat.
  void guess_next(const Place& at, Ahead& ahead) const {
    const bool same_node = ahead.known && ahead.last_node == at.node;
    const bool last = at.node + 1 >= at.nodes;
    const long step = same_node || last ? at.step + 1 : at.step;
    ahead.node = same_node ? at.node : last ? 0 : at.node + 1;
    ahead.key = run_.at(ahead.node).at(step).at(Purpose::batch);
    ahead.last_node = at.node;
    ahead.known = true;
  }

  // Returns the summed loss over one node's rows.
  double loss(ConstVec x, std::size_t trial, std::size_t first) const {
    double total = 0;
    for (std::size_t begin = 0; begin < settings_.rows; begin += draws_at_once) {
      kernels::Draw rows[draws_at_once];
      float margins[draws_at_once];
      const std::size_t size = std::min(draws_at_once, settings_.rows - begin);
      for (std::size_t k = 0; k < size; ++k) rows[k] = {table_.row(first + begin + k), trial * dim(), false};
      kernels::margins({rows, size}, dim(), x.data(), margins);
      total += kernels::logistic(margins, size);
    }
    return total;
  }

  LogisticSettings settings_;
  std::size_t nodes_;
  Key run_;
  data::Table table_;
  std::vector<float> optimum_;
};

class Logistic final : public Task {
 public:
  explicit Logistic(const LogisticSettings& settings) : settings_(settings) {}

  Layout layout() const override {
    Layout layout;
    for (int trial = 0; trial < settings_.trials; ++trial) {
      layout.add(fmt::format("w{}", trial), 1, settings_.samples.dim);
    }
    return layout;
  }
  void start(Key /*key*/, Vec x) const override { std::fill(x.begin(), x.end(), 0.0F); }
  std::size_t scratch() const override { return sizeof(Ahead) + draws_of(settings_) * sizeof(kernels::Draw); }
  int copies() const override { return settings_.trials; }
  bool alike() const override { return settings_.iid; }

  std::unique_ptr<Work> on(int nodes, Key key) const override {
    const double rows = static_cast<double>(settings_.rows) * settings_.trials * nodes;
    data::require_memory(data::Table::bytes(rows, settings_.samples.dim),
                         fmt::format("logistic: {} samples on each of {} nodes, {} trials,", settings_.rows,
                                     nodes, settings_.trials),
                         "reduce trials or samples");
    return std::make_unique<LogisticWork>(settings_, nodes, key);
  }

 private:
  LogisticSettings settings_;
};

}  // namespace

std::unique_ptr<Task> make_logistic(Args& args) {
  LogisticSettings settings;
  settings.samples.dim = args.size("dim", 10, "Number of features", 1000);
  settings.rows = args.size("samples", 8000, "Samples per node", 1e9);
  settings.iid = args.flag("iid", false, "Label all nodes' samples with the same ground truth");
  settings.batch = args.size("batch", 1, "Batch size; sampled with replacement", 1e6);
  settings.trials = args.size("trials", 1, "Independent repetitions, concatenated in one parameter vector", 1e6);
  settings.samples.variance = args.number("variance", 10, "Variance of each feature", above(0));
  return std::make_unique<Logistic>(settings);
}

}  // namespace tacit::task
