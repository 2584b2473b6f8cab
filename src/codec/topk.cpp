#include <algorithm>
#include <cmath>

#include "codec/sparse.h"

namespace tacit::codec {
namespace {

using kernels::IndexRange;
using kernels::Magnitude;

// The number of entries to send at each step. Warmup stage s uses max(density, 0.25 / 4^s).
class Density {
 public:
  explicit Density(Args& args)
      : density_(args.number("density", 0.001, "Fraction of the elements to send", share())),
        warmup_(args.whole(
            "warmup", 0,
            "Steps per warmup stage; the stages send 1/4, 1/16, 1/64, ... until the density is reached; 0 disables warmup",
            at_least(0))) {}

  [[nodiscard]] double last() const { return density_; }
  [[nodiscard]] bool warms_up() const { return warmup_ > 0; }
  [[nodiscard]] std::size_t settled(std::size_t size) const { return share_of(density_, size); }
  [[nodiscard]] std::size_t at(long step, std::size_t size) const {
    return warms_up() ? in_stage(step / warmup_, size) : settled(size);
  }
  // Returns whether any step produces a message with this many entries.
  [[nodiscard]] bool makes(std::size_t entries, std::size_t size) const {
    if (entries == settled(size)) return true;
    if (!warms_up() || entries < settled(size)) return false;
    long stage = 0;
    while (in_stage(stage, size) > entries) ++stage;
    return in_stage(stage, size) == entries;
  }

 private:
  [[nodiscard]] std::size_t in_stage(long stage, std::size_t size) const {
    const double early = std::ldexp(0.25, -2 * static_cast<int>(std::min(stage, 500L)));
    return share_of(std::max(density_, early), size);
  }

  double density_;
  long warmup_;
};

// The threshold is estimated from evenly spaced runs of one cache line, at most 32 Ki elements in total.
constexpr std::size_t run = 16;
constexpr std::size_t most_runs = 2048;

// Exact top-k, usually in one pass. The pass collects the elements above a sampled threshold that almost
// always admits at least k. If too many accumulate, the threshold rises to the k-th largest so far. If too
// few are found, a second pass starts without a threshold.
class TopkCoder final : public Coder {
 public:
  explicit TopkCoder(Density density) : density_(density) {}

  void write(int /*pass*/, const StepKeys& now, const Source& v, Bytes& out) override {
    const std::size_t k = density_.at(now.step, v.fresh.size());
    out.resize(k * bytes_of_entry);
    if (k == 0) return;
    sweep(v, guess(v, k), k);
    if (picks_.count < k) {
      give_back(v.memory);
      sweep({.fresh = said(v)}, kernels::below_all, k);
      clear(picks_, v.memory);
    }
    write_entries(picks_, out.data());
  }

  void read(ByteView message, float weight, Vec sum) const override {
    const std::size_t entries = message.size() / bytes_of_entry;
    if (message.size() % bytes_of_entry != 0 || !density_.makes(entries, sum.size())) {
      fail("topk: a message must have {} bytes{}, got {}", density_.settled(sum.size()) * bytes_of_entry,
           density_.warms_up() ? ", or more during warmup" : "", message.size());
    }
    add_entries("topk", message, weight, sum);
  }

 private:
  // Estimates a threshold that k elements exceed, with a margin of five standard deviations.
  Magnitude guess(const Source& v, std::size_t k) {
    sample(v);
    const double share = static_cast<double>(k) / static_cast<double>(v.fresh.size());
    const double expected = share * static_cast<double>(samples_.size());
    const auto rank = static_cast<std::size_t>(expected + 5 * std::sqrt(expected)) + 1;
    if (rank > samples_.size()) return kernels::below_all;
    return kernels::nth_largest(samples_, rank).magnitude - 1;
  }

  void sample(const Source& v) {
    const std::size_t runs = std::min(most_runs, v.fresh.size() / 256);
    samples_.resize(runs * run);
    for (std::size_t r = 0; r < runs; ++r) {
      const std::size_t begin = r * (v.fresh.size() / runs);
      float* out = samples_.data() + r * run;
      std::copy_n(&v.fresh[begin], run, out);
      if (v.memory.empty()) continue;
      for (std::size_t i = 0; i < run; ++i) out[i] += v.fade * v.memory[begin + i];
    }
  }

  // Selects up to k of the largest elements above `threshold` and removes them from the residual.
  void sweep(const Source& v, Magnitude floor, std::size_t k) {
    const std::size_t size = v.fresh.size();
    const std::size_t most = std::max(4 * k, 2 * piece);
    picks_.make_room(std::min(size, most + piece));
    picks_.count = 0;
    for (std::size_t begin = 0; begin < size; begin += piece) {
      const IndexRange range{begin, std::min(begin + piece, size)};
      if (v.memory.empty()) {
        kernels::pick_above(v.fresh.data(), range, floor, picks_);
      } else {
        kernels::take_above({v.fresh.data(), v.memory.data(), v.fade}, range, floor, picks_);
      }
      if (picks_.count > most) floor = cut(k, v.memory);
    }
    if (picks_.count > k) cut(k, v.memory);
  }

  // Keeps the k largest entries; ties go to the lower index. Returns the smallest magnitude kept, which a
  // later element must exceed to replace one.
  Magnitude cut(std::size_t k, Vec memory) {
    const kernels::Rank rank = kernels::nth_largest({picks_.values.data(), picks_.count}, k);
    keep_largest(picks_, rank, memory);
    return rank.magnitude;
  }

  void give_back(Vec memory) const {
    if (memory.empty()) return;
    for (std::size_t i = 0; i < picks_.count; ++i) memory[picks_.places[i]] = picks_.values[i];
  }

  Density density_;
  std::vector<float> samples_;
  kernels::Picks picks_;
};

class Topk final : public Biased {
 public:
  explicit Topk(Args& args) : density_(args) { read_keep(args); }

  std::unique_ptr<Coder> start(const Layout& layout) const override {
    check_places("topk", layout);
    return std::make_unique<TopkCoder>(density_);
  }
  std::size_t bytes(const Layout& layout) const override {
    return density_.settled(layout.size()) * bytes_of_entry;
  }
  bool varies() const override { return density_.warms_up(); }
  double contraction(const Layout& /*layout*/) const override { return length_of_largest(density_.last()); }

 private:
  Density density_;
};

}  // namespace

std::unique_ptr<Codec> make_topk(Args& args) {
  return make<Topk>(args);
}

}  // namespace tacit::codec
