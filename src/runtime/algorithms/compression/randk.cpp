#include <algorithm>

#include "algorithms/compression/factories.h"
#include "algorithms/compression/sparse.h"

namespace tacit::codec {
namespace {

// Samples one index from each of k nearly equal strata using the shared key. Messages therefore need no
// indices and can be averaged across nodes.
class RandkCompressor final : public Compressor {
 public:
  RandkCompressor(std::size_t size, std::size_t k, bool unbiased)
      : size_(size), indices_(k), unbiased_(unbiased) {}

  void encode(int /*pass*/, const StepKeys& keys, const CodecInput& v, Bytes& out) override {
    out.resize(indices_.size() * sizeof(float));
    sample_indices(keys.shared);
    std::size_t j = 0;
    for (std::size_t begin = 0; begin < size_; begin += sparse_block_size) {
      const std::size_t end = std::min(begin + sparse_block_size, size_);
      (void)accumulate_input(v, begin, end - begin);
      for (; j < indices_.size() && indices_[j] < end; ++j)
        store_value(extract(v, j), out, j * sizeof(float));
    }
  }

  // Uses the indices of the most recently encoded message.
  void decode(ByteView message, float weight, Vec sum) const override {
    expect_bytes("randk", message, indices_.size() * sizeof(float));
    for (std::size_t j = 0; j < indices_.size(); ++j) {
      sum[indices_[j]] += weight * load_value<float>(message, j * sizeof(float));
    }
  }

 private:
  [[nodiscard]] std::size_t stratum(std::size_t j) const { return j * size_ / indices_.size(); }

  void sample_indices(Key shared) {
    std::size_t begin = 0;
    for (std::size_t j = 0; j < indices_.size(); ++j) {
      const std::size_t end = stratum(j + 1);
      indices_[j] = static_cast<std::uint32_t>(begin + shared.below(end - begin, j));
      begin = end;
    }
  }

  [[nodiscard]] float extract(const CodecInput& v, std::size_t j) const {
    const std::size_t index = indices_[j];
    if (unbiased_) return v.input[index] * static_cast<float>(stratum(j + 1) - stratum(j));
    const float value = compensated_input(v)[index];
    if (!v.residual.empty()) v.residual[index] = 0;
    return value;
  }

  std::size_t size_;
  std::vector<std::uint32_t> indices_;
  bool unbiased_;
};

}  // namespace

std::unique_ptr<CodecConfig> make_randk(Args& args) {
  const double density =
      args.number("density", 0.01, "Fraction of the elements to send", positive_fraction());
  const bool unbiased = args.flag(
      "unbiased", false, "Rescale the values to an unbiased estimate instead of using error feedback");
  auto codec = biased_codec(args);
  codec->make_compressor = [=](const Layout& layout) {
    check_index_range("randk", layout);
    return std::make_unique<RandkCompressor>(layout.size(), count_for_density(density, layout.size()),
                                             unbiased);
  };
  codec->message_bytes = [=](const Layout& layout) {
    return count_for_density(density, layout.size()) * sizeof(float);
  };
  codec->contraction = [=](const Layout&) { return unbiased ? std::max(0.0, 2 - 1 / density) : density; };
  codec->is_summable = true;
  codec->needs_error_feedback = !unbiased;
  codec->encode_cost = {.vector_copies = unbiased ? 0.0 : 1.0, .message_copies = 10};
  codec->decode_cost = {.message_copies = 13, .max_vector_copies = 0.7};
  return codec;
}

}  // namespace tacit::codec
