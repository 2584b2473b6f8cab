#include "data/partition.h"

#include <algorithm>
#include <cmath>
#include <numeric>

#include "data/order.h"

namespace tacit::data {
namespace {

// Returns a random permutation of 0..count-1.
Indices shuffled_indices(std::size_t count, Key key) {
  Indices indices(count);
  for (std::size_t i = 0; i < count; ++i) indices[i] = static_cast<std::uint32_t>(shuffled(key, count, i));
  return indices;
}

// Returns the k-th of `parts` equal contiguous slices.
std::span<const std::uint32_t> slice(const Indices& indices, std::size_t k, std::size_t parts) {
  const std::size_t begin = indices.size() * k / parts;
  return std::span(indices).subspan(begin, indices.size() * (k + 1) / parts - begin);
}

class Iid final : public Partition {
 public:
  explicit Iid(Args& args)
      : reshuffles_(args.flag("reshuffle", false,
                              "Draw new shards in every epoch, as PyTorch's DistributedSampler does")) {}

  std::vector<Indices> split(std::span<const std::uint8_t> labels, int nodes, Key key) const override {
    const Indices all = shuffled_indices(labels.size(), key);
    std::vector<Indices> result;
    for (int node = 0; node < nodes; ++node) {
      const auto node_indices = slice(all, node, nodes);
      result.emplace_back(node_indices.begin(), node_indices.end());
    }
    return result;
  }
  bool is_iid() const override { return true; }
  bool reshuffles() const override { return reshuffles_; }

 private:
  bool reshuffles_;
};

// McMahan et al. 2017: sorts by label, cuts into shards, and assigns a few random shards to each node.
class Shards final : public Partition {
 public:
  explicit Shards(Args& args)
      : shards_per_node_(args.integer("shards_per_node", 2, "Number of shards per node", between(1, 1000))) {}

  std::vector<Indices> split(std::span<const std::uint8_t> labels, int nodes, Key key) const override {
    Indices all = shuffled_indices(labels.size(), key);
    std::stable_sort(all.begin(), all.end(), [&](auto a, auto b) { return labels[a] < labels[b]; });
    const std::size_t shards = shards_per_node_ * nodes;
    std::vector<Indices> result(nodes);
    for (std::size_t k = 0; k < shards; ++k) {
      const auto shard = slice(all, shuffled(key.at(1), shards, k), shards);
      Indices& node_indices = result[k / shards_per_node_];
      node_indices.insert(node_indices.end(), shard.begin(), shard.end());
    }
    return result;
  }

 private:
  std::size_t shards_per_node_;
};

// Samples each node's class proportions from a symmetric Dirichlet distribution. When a class is exhausted,
// the proportions are renormalized over the remaining classes.
class Dirichlet final : public Partition {
 public:
  explicit Dirichlet(Args& args)
      : alpha_(args.number("alpha", 0.5,
                           "Concentration: small gives few classes per node, large approaches IID",
                           between(1e-3, 1e6))) {}

  std::vector<Indices> split(std::span<const std::uint8_t> labels, int nodes, Key key) const override {
    std::vector<Indices> remaining;  // per class
    for (const std::uint32_t index : shuffled_indices(labels.size(), key)) {
      remaining.resize(std::max<std::size_t>(remaining.size(), labels[index] + std::size_t{1}));
      remaining[labels[index]].push_back(index);
    }
    std::vector<std::vector<double>> class_weights;
    for (int node = 0; node < nodes; ++node) {
      class_weights.push_back(proportions(remaining.size(), key.at(1).at(node)));
    }
    std::vector<Indices> result(class_weights.size());
    for (std::size_t i = 0; i < labels.size(); ++i) {
      const std::size_t node = i % class_weights.size();
      Indices& from = remaining[pick_class(class_weights[node], remaining, key.at(2).uniform(i))];
      result[node].push_back(from.back());
      from.pop_back();
    }
    return result;
  }

 private:
  // Samples the Dirichlet distribution by normalizing gamma variates.
  [[nodiscard]] std::vector<double> proportions(std::size_t classes, Key key) const {
    std::vector<double> values(classes);
    for (std::size_t k = 0; k < classes; ++k) values[k] = gamma(key.at(k));
    const double sum = std::accumulate(values.begin(), values.end(), 0.0);
    for (double& value : values) value = sum > 0 ? value / sum : 1.0 / static_cast<double>(classes);
    return values;
  }

  // Marsaglia and Tsang 2000: samples Gamma(alpha + 1) and scales the result to Gamma(alpha).
  [[nodiscard]] double gamma(Key key) const {
    const double d = alpha_ + 1 - 1.0 / 3, c = 1 / std::sqrt(9 * d);
    const double shrink = std::pow(1 - key.uniform(0), 1 / alpha_);
    for (std::uint64_t tries = 1;; ++tries) {
      const double x = key.at(tries).normal(), v = std::pow(1 + c * x, 3);
      if (v > 0 && std::log(1 - key.at(tries).uniform(2)) < x * x / 2 + d - d * v + d * std::log(v)) {
        return d * v * shrink;
      }
    }
  }

  static std::size_t pick_class(const std::vector<double>& weights, const std::vector<Indices>& remaining,
                                double uniform) {
    double total_weight = 0;
    for (std::size_t k = 0; k < weights.size(); ++k) total_weight += remaining[k].empty() ? 0 : weights[k];
    std::size_t last = weights.size();
    for (std::size_t k = 0; k < weights.size(); ++k) {
      if (remaining[k].empty()) continue;
      last = k;
      uniform -= total_weight > 0 ? weights[k] / total_weight : 0;
      if (uniform < 0) break;
    }
    return last;
  }

  double alpha_;
};

}  // namespace

const Registry<Partition>& partitions() {
  static constexpr RegistryEntry<Partition> items[] = {
      {"iid", "Uniformly shuffled (IID)", make<Iid>},
      {"shards", "Sorted by label and cut into shards, a few per node (non-IID)", make<Shards>},
      {"dirichlet", "Class proportions sampled per node from a Dirichlet distribution (non-IID)",
       make<Dirichlet>},
  };
  static constexpr Registry<Partition> registry("partition", items);
  return registry;
}

}  // namespace tacit::data
