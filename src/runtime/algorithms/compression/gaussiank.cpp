#include <algorithm>
#include <cmath>

#include "algorithms/compression/factories.h"
#include "algorithms/compression/sparse.h"

namespace tacit::codec {
namespace {

using kernels::Magnitude;
using kernels::Moments;

constexpr int max_tries = 3;

// Returns the magnitude of the largest float that does not exceed `bound`.
Magnitude floor_magnitude(double bound) {
  constexpr double max_float = std::numeric_limits<float>::max();
  const double exact = std::min(bound, max_float);
  auto threshold = static_cast<float>(exact);
  if (threshold > exact) threshold = std::nextafter(threshold, 0.0f);
  return kernels::magnitude(threshold);
}

class GaussiankCompressor final : public Compressor {
 public:
  explicit GaussiankCompressor(double density) : density_(density), z_score_(normal_threshold(density)) {}

  // Sends no entries if the input is all zeros or its mean is not finite.
  void encode(int /*pass*/, const StepKeys& /*keys*/, const CodecInput& v, Bytes& out) override {
    const Moments moments = compute_moments(v);
    selection_.count = 0;
    const double bound = std::abs(moments.mean()) + moments.stddev() * z_score_;
    if (bound > 0) select_adaptively(compensated_input(v), bound);
    clear_selected(selection_, v.residual);
    const auto count = static_cast<std::uint32_t>(selection_.count);
    out.resize(sizeof(count) + count * entry_bytes);
    store_value(count, out, 0);
    write_entries(selection_, out.data() + sizeof(count));
  }

  void decode(ByteView message, float weight, Vec sum) const override {
    if (message.size() < sizeof(std::uint32_t)) {
      fail("gaussiank: a message must have at least {} bytes, got {}", sizeof(std::uint32_t), message.size());
    }
    const auto count = load_value<std::uint32_t>(message, 0);
    const std::size_t size = sizeof(count) + count * entry_bytes;
    if (message.size() != size) {
      fail("gaussiank: a message of {} entries must have {} bytes, got {}", count, size, message.size());
    }
    add_entries("gaussiank", message.subspan(sizeof(count)), weight, sum);
  }

 private:
  static Moments compute_moments(const CodecInput& v) {
    const std::size_t size = v.input.size();
    Moments moments;
    for (std::size_t begin = 0; begin < size; begin += sparse_block_size) {
      const ConstVec values = accumulate_input(v, begin, std::min(sparse_block_size, size - begin));
      if (begin == 0) moments.center = static_cast<double>(values[0]);
      kernels::add_moments(values.data(), values.size(), moments);
    }
    return moments;
  }

  // Selects |v| > bound. While the count misses its target by more than a third, the bound is multiplied by
  // 0.5 or 1.5. After three tries, falls back to exact top-k with ties going to the lower index; otherwise a
  // light-tailed input could send nothing while its residual grows without limit.
  void select_adaptively(ConstVec v, double bound) {
    const std::size_t target = count_for_density(density_, v.size());
    const std::size_t max_count = 4 * target / 3;
    selection_.reserve(std::min(v.size(), max_count + sparse_block_size));
    for (int tries = 0; tries < max_tries; ++tries) {
      const bool too_many = !try_select(v, floor_magnitude(bound), max_count);
      if (!too_many && 3 * selection_.count >= 2 * target) return;
      bound *= too_many ? 1.5 : 0.5;
    }
    const kernels::Cutoff cutoff = kernels::nth_largest(v, target);
    try_select(v, std::max(0, cutoff.magnitude - 1), v.size());  // excludes zeros
    keep_largest(selection_, cutoff, {});
  }

  // Selects magnitudes above `threshold`. Stops early and returns false if there are more than `max_count`.
  bool try_select(ConstVec v, Magnitude threshold, std::size_t max_count) {
    selection_.count = 0;
    for (std::size_t begin = 0; begin < v.size() && selection_.count <= max_count;
         begin += sparse_block_size) {
      selection_.reserve(selection_.count + sparse_block_size);
      kernels::select_above(v.data(), {begin, std::min(begin + sparse_block_size, v.size())}, threshold,
                            selection_);
    }
    return selection_.count <= max_count;
  }

  double density_, z_score_;
  kernels::Selection selection_;
};

}  // namespace

std::unique_ptr<CodecConfig> make_gaussiank(Args& args) {
  const double density =
      args.number("density", 0.001, "Approximate fraction of the elements to send", positive_fraction());
  auto codec = biased_codec(args);
  codec->make_compressor = [=](const Layout& layout) {
    check_index_range("gaussiank", layout);
    return std::make_unique<GaussiankCompressor>(density);
  };
  codec->message_bytes = [=](const Layout& layout) {
    return sizeof(std::uint32_t) + count_for_density(density, layout.size()) * entry_bytes;
  };
  codec->contraction = [=](const Layout&) { return topk_energy_fraction(density); };
  codec->has_variable_size = true;
  codec->encode_cost = {.vector_copies = 1.9, .message_copies = 4};
  codec->decode_cost = {.message_copies = 9, .max_vector_copies = 0.7};
  return codec;
}

}  // namespace tacit::codec
