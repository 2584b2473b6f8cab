#include <algorithm>
#include <cmath>

#include "algorithms/compression/factories.h"
#include "algorithms/compression/sparse.h"

namespace tacit::codec {
namespace {

using kernels::IndexRange;
using kernels::Magnitude;

// The number of entries to send at each step. Warmup stage s uses max(density, 0.25 / 4^s).
class DensitySchedule {
 public:
  explicit DensitySchedule(Args& args)
      : density_(args.number("density", 0.001, "Fraction of the elements to send", positive_fraction())),
        warmup_(args.integer("warmup", 0,
                             "Steps per warmup stage; the stages send 1/4, 1/16, 1/64, ... until the density "
                             "is reached; 0 disables warmup",
                             at_least(0))) {}

  [[nodiscard]] double final_density() const { return density_; }
  [[nodiscard]] bool has_warmup() const { return warmup_ > 0; }
  [[nodiscard]] std::size_t final_count(std::size_t size) const { return count_for_density(density_, size); }
  [[nodiscard]] std::size_t at(long step, std::size_t size) const {
    return has_warmup() ? stage_count(step / warmup_, size) : final_count(size);
  }
  // Returns whether any step produces a message with this many entries.
  [[nodiscard]] bool is_valid_count(std::size_t entries, std::size_t size) const {
    if (entries == final_count(size)) return true;
    if (!has_warmup() || entries < final_count(size)) return false;
    long stage = 0;
    while (stage_count(stage, size) > entries) ++stage;
    return stage_count(stage, size) == entries;
  }

 private:
  [[nodiscard]] std::size_t stage_count(long stage, std::size_t size) const {
    const double warmup_density = std::ldexp(0.25, -2 * static_cast<int>(std::min(stage, 500L)));
    return count_for_density(std::max(density_, warmup_density), size);
  }

  double density_;
  long warmup_;
};

// The threshold is estimated from evenly spaced runs of one cache line, at most 32 Ki elements in total.
constexpr std::size_t run_length = 16;
constexpr std::size_t max_runs = 2048;

// Exact top-k, usually in one pass. The pass collects the elements above a sampled threshold that almost
// always admits at least k. If too many accumulate, the threshold rises to the k-th largest so far. If too
// few are found, a second pass starts without a threshold.
class TopkCompressor final : public Compressor {
 public:
  explicit TopkCompressor(DensitySchedule density) : density_(density) {}

  void encode(int /*pass*/, const StepKeys& keys, const CodecInput& v, Bytes& out) override {
    const std::size_t k = density_.at(keys.step, v.input.size());
    out.resize(k * entry_bytes);
    if (k == 0) return;
    select(v, estimate_threshold(v, k), k);
    if (selection_.count < k) {
      keep_largest(selection_, {std::numeric_limits<Magnitude>::max(), 0}, v.residual);  // restores all
      select({.input = compensated_input(v)}, kernels::no_threshold, k);
      clear_selected(selection_, v.residual);
    }
    write_entries(selection_, out.data());
  }

  void decode(ByteView message, float weight, Vec sum) const override {
    const std::size_t entries = message.size() / entry_bytes;
    if (message.size() % entry_bytes != 0 || !density_.is_valid_count(entries, sum.size())) {
      fail("topk: a message must have {} bytes{}, got {}", density_.final_count(sum.size()) * entry_bytes,
           density_.has_warmup() ? ", or more during warmup" : "", message.size());
    }
    add_entries("topk", message, weight, sum);
  }

 private:
  // Estimates a threshold that k elements exceed, with a margin of five standard deviations.
  Magnitude estimate_threshold(const CodecInput& v, std::size_t k) {
    sample(v);
    const double fraction = static_cast<double>(k) / static_cast<double>(v.input.size());
    const double expected = fraction * static_cast<double>(samples_.size());
    const auto rank = static_cast<std::size_t>(expected + 5 * std::sqrt(expected)) + 1;
    if (rank > samples_.size()) return kernels::no_threshold;
    return kernels::nth_largest(samples_, rank).magnitude - 1;
  }

  void sample(const CodecInput& v) {
    const std::size_t runs = std::min(max_runs, v.input.size() / 256);
    samples_.resize(runs * run_length);
    for (std::size_t r = 0; r < runs; ++r) {
      const std::size_t begin = r * (v.input.size() / runs);
      float* out = samples_.data() + r * run_length;
      std::copy_n(&v.input[begin], run_length, out);
      if (v.residual.empty()) continue;
      for (std::size_t i = 0; i < run_length; ++i) out[i] += v.decay * v.residual[begin + i];
    }
  }

  // Selects up to k of the largest elements above `threshold` and removes them from the residual.
  void select(const CodecInput& v, Magnitude threshold, std::size_t k) {
    const std::size_t size = v.input.size();
    const std::size_t max_count = std::max(4 * k, 2 * sparse_block_size);
    selection_.reserve(std::min(size, max_count + sparse_block_size));
    selection_.count = 0;
    for (std::size_t begin = 0; begin < size; begin += sparse_block_size) {
      const IndexRange range{begin, std::min(begin + sparse_block_size, size)};
      if (v.residual.empty()) {
        kernels::select_above(v.input.data(), range, threshold, selection_);
      } else {
        kernels::extract_above({v.input.data(), v.residual.data(), v.decay}, range, threshold, selection_);
      }
      if (selection_.count > max_count) threshold = prune(k, v.residual);
    }
    if (selection_.count > k) prune(k, v.residual);
  }

  // Keeps the k largest entries; ties go to the lower index. Returns the smallest magnitude kept, which a
  // later element must exceed to replace one.
  Magnitude prune(std::size_t k, Vec residual) {
    const kernels::Cutoff cutoff = kernels::nth_largest({selection_.values.data(), selection_.count}, k);
    keep_largest(selection_, cutoff, residual);
    return cutoff.magnitude;
  }

  DensitySchedule density_;
  std::vector<float> samples_;
  kernels::Selection selection_;
};

}  // namespace

std::unique_ptr<CodecConfig> make_topk(Args& args) {
  const DensitySchedule density(args);
  auto codec = biased_codec(args);
  codec->make_compressor = [=](const Layout& layout) {
    check_index_range("topk", layout);
    return std::make_unique<TopkCompressor>(density);
  };
  codec->message_bytes = [=](const Layout& layout) {
    return density.final_count(layout.size()) * entry_bytes;
  };
  codec->contraction = [=](const Layout&) { return topk_energy_fraction(density.final_density()); };
  codec->has_variable_size = density.has_warmup();
  codec->encode_cost = {.vector_copies = 1.3, .message_copies = 8};
  codec->decode_cost = {.message_copies = 9, .max_vector_copies = 0.7};
  return codec;
}

}  // namespace tacit::codec
