#include "algorithms/compression/two_means.h"

#include "algorithms/compression/encoding.h"
#include "algorithms/compression/factories.h"

namespace tacit::codec {
namespace {

float mean_of(double sum, std::size_t count) {
  return count == 0 ? 0 : encode_scale(sum / static_cast<double>(count));
}

// Applies the rule to the whole vector, or to each tensor. The node-specific remainder stays local.
class TwoMeansCompressor final : public Compressor {
 public:
  TwoMeansCompressor(TwoMeans rule, bool is_by_tensor, const Layout& layout) : rule_(rule) {
    if (is_by_tensor) {
      for (const TensorInfo& tensor : layout.tensors) groups_.push_back({tensor.offset, tensor.size()});
    } else {
      groups_.push_back({0, layout.size()});
    }
  }

  void encode(int /*pass*/, const StepKeys& /*keys*/, const CodecInput& v, Bytes& out) override {
    assert(v.residual.empty() && "two_means does not use error feedback");
    out.clear();
    for (MeanGroup& group : groups_) {
      const auto sums = kernels::sums_by_sign(v.input.subspan(group.offset, group.size));
      group.own = rule_.encode(sums, group.size);
      const ByteView sent = std::as_bytes(std::span(group.own).first(rule_.sent_size()));
      out.insert(out.end(), sent.begin(), sent.end());
    }
  }

  void decode(ByteView message, float weight, Vec sum) const override {
    expect_bytes("two_means", message, groups_.size() * rule_.sent_size() * sizeof(float));
    for (std::size_t k = 0; k < groups_.size(); ++k) std::ignore = shifts(message, k);  // validates it
    for (std::size_t k = 0; k < groups_.size(); ++k) {
      const auto [positive, negative] = shifts(message, k);
      kernels::add_by_sign(sum.subspan(groups_[k].offset, groups_[k].size), weight * positive,
                           weight * negative);
    }
  }

 private:
  struct MeanGroup {
    std::size_t offset, size;
    TwoMeans::Message own = {};
  };

  [[nodiscard]] TwoMeans::Shifts shifts(ByteView message, std::size_t group) const {
    TwoMeans::Message average{};
    for (std::size_t k = 0; k < rule_.sent_size(); ++k)
      average[k] = load_value<float>(message, (group * rule_.sent_size() + k) * sizeof(float));
    return rule_.decode(groups_[group].own, average);
  }

  const TwoMeans rule_;
  std::vector<MeanGroup> groups_;
};

}  // namespace

TwoMeans::Message TwoMeans::encode(const kernels::SignSums& sums, std::size_t size) const {
  const std::size_t negatives = size - sums.positives;
  const float positive = mean_of(sums.positive, sums.positives);
  const float negative = mean_of(sums.negative, negatives);
  if (!excludes_empty) return {positive, negative};
  return {positive, sums.positives > 0 ? 1.0F : 0.0F, negative, negatives > 0 ? 1.0F : 0.0F};
}

TwoMeans::Shifts TwoMeans::decode(const Message& own, const Message& average) const {
  const auto shift = [&](std::size_t index) {
    const float mean = average[index];
    const float fraction = excludes_empty ? average[index + 1] : 1;  // of the nodes that count
    if (!std::isfinite(mean)) fail("two_means: a mean must be finite, got {}", mean);
    if (!(fraction >= 0 && fraction <= 1))
      fail("two_means: the fraction of nodes in a mean must be in [0, 1], got {}", fraction);
    return (fraction > 0 ? mean / fraction : 0) - own[index];
  };
  return {shift(0), shift(sent_size() / 2)};
}

std::unique_ptr<CodecConfig> make_two_means(Args& args) {
  TwoMeans rule;
  rule.excludes_empty = args.choice("empty", {"count", "exclude"},
                                    "Whether a node without elements of a sign counts as 0 in that mean, as "
                                    "in the paper, or is excluded") == "exclude";
  const bool is_by_tensor =
      args.choice("scope", {"model", "tensor"},
                  "Whether the means are computed over the whole model or per tensor") == "tensor";
  auto codec = std::make_unique<CodecConfig>();
  codec->make_compressor = [=](const Layout& layout) {
    return std::make_unique<TwoMeansCompressor>(rule, is_by_tensor, layout);
  };
  codec->message_bytes = [=](const Layout& layout) {
    return (is_by_tensor ? layout.tensors.size() : 1) * rule.sent_size() * sizeof(float);
  };
  if (!is_by_tensor) codec->two_means = rule;
  codec->is_summable = true;
  codec->decodes_correction = true;
  codec->encode_cost = {.vector_copies = 0.5};
  codec->decode_cost = {.vector_copies = 0.6};
  return codec;
}

}  // namespace tacit::codec
