#include "data/partition.h"

#include <algorithm>
#include <cmath>
#include <numeric>

#include "data/order.h"

namespace tacit::data {
namespace {

// Returns a random permutation of 0..count-1.
Places shuffled_places(std::size_t count, Key key) {
  Places places(count);
  for (std::size_t i = 0; i < count; ++i) places[i] = static_cast<std::uint32_t>(shuffled(key, count, i));
  return places;
}

// Returns the k-th of `parts` equal contiguous slices.
std::span<const std::uint32_t> stretch(const Places& places, std::size_t k, std::size_t parts) {
  const std::size_t begin = places.size() * k / parts;
  return std::span(places).subspan(begin, places.size() * (k + 1) / parts - begin);
}

class Iid final : public Partition {
 public:
  std::vector<Places> deal(std::span<const std::uint8_t> labels, int nodes, Key key) const override {
    const Places all = shuffled_places(labels.size(), key);
    std::vector<Places> dealt;
    for (int node = 0; node < nodes; ++node) {
      const auto mine = stretch(all, node, nodes);
      dealt.emplace_back(mine.begin(), mine.end());
    }
    return dealt;
  }
  bool alike() const override { return true; }
};

// McMahan et al. 2017: sorts by label, cuts into shards, and assigns a few random shards to each node.
class Shards final : public Partition {
 public:
  explicit Shards(Args& args) : each_(args.whole("shards_per_node", 2, "Number of shards per node", between(1, 1000))) {}

  std::vector<Places> deal(std::span<const std::uint8_t> labels, int nodes, Key key) const override {
    Places all = shuffled_places(labels.size(), key);
    std::stable_sort(all.begin(), all.end(), [&](auto a, auto b) { return labels[a] < labels[b]; });
    const std::size_t shards = each_ * nodes;
    std::vector<Places> dealt(nodes);
    for (std::size_t k = 0; k < shards; ++k) {
      const auto shard = stretch(all, shuffled(key.at(1), shards, k), shards);
      Places& mine = dealt[k / each_];
      mine.insert(mine.end(), shard.begin(), shard.end());
    }
    return dealt;
  }

 private:
  std::size_t each_;
};

// Samples each node's class proportions from a symmetric Dirichlet distribution. When a class is exhausted,
// the proportions are renormalized over the remaining classes.
class Dirichlet final : public Partition {
 public:
  explicit Dirichlet(Args& args)
      : alpha_(args.number("alpha", 0.5, "Concentration: small gives few classes per node, large approaches IID", between(1e-3, 1e6))) {}

  std::vector<Places> deal(std::span<const std::uint8_t> labels, int nodes, Key key) const override {
    std::vector<Places> left;  // per class
    for (const std::uint32_t place : shuffled_places(labels.size(), key)) {
      left.resize(std::max<std::size_t>(left.size(), labels[place] + std::size_t{1}));
      left[labels[place]].push_back(place);
    }
    std::vector<std::vector<double>> wishes;
    for (int node = 0; node < nodes; ++node) {
      wishes.push_back(proportions(left.size(), key.at(1).at(node)));
    }
    std::vector<Places> dealt(wishes.size());
    for (std::size_t i = 0; i < labels.size(); ++i) {
      const std::size_t node = i % wishes.size();
      Places& from = left[wanted(wishes[node], left, key.at(2).uniform(i))];
      dealt[node].push_back(from.back());
      from.pop_back();
    }
    return dealt;
  }

 private:
  // Samples the Dirichlet distribution by normalizing gamma variates.
  [[nodiscard]] std::vector<double> proportions(std::size_t classes, Key key) const {
    std::vector<double> drawn(classes);
    for (std::size_t k = 0; k < classes; ++k) drawn[k] = gamma(key.at(k));
    const double sum = std::accumulate(drawn.begin(), drawn.end(), 0.0);
    for (double& one : drawn) one = sum > 0 ? one / sum : 1.0 / static_cast<double>(classes);
    return drawn;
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

  static std::size_t wanted(const std::vector<double>& wish, const std::vector<Places>& left,
                            double uniform) {
    double open = 0;
    for (std::size_t k = 0; k < wish.size(); ++k) open += left[k].empty() ? 0 : wish[k];
    std::size_t last = wish.size();
    for (std::size_t k = 0; k < wish.size(); ++k) {
      if (left[k].empty()) continue;
      last = k;
      uniform -= open > 0 ? wish[k] / open : 0;
      if (uniform < 0) break;
    }
    return last;
  }

  double alpha_;
};

}  // namespace

const Shelf<Partition>& partitions() {
  static constexpr Item<Partition> items[] = {
      {"iid", "Uniformly shuffled (IID)", make<Iid>},
      {"shards", "Sorted by label and cut into shards, a few per node (non-IID)", make<Shards>},
      {"dirichlet", "Class proportions sampled per node from a Dirichlet distribution (non-IID)", make<Dirichlet>},
  };
  static constexpr Shelf<Partition> shelf("partition", items);
  return shelf;
}

}  // namespace tacit::data
