#include "algorithms/compression/encoding.h"
#include "algorithms/compression/factories.h"
#include "kernels/signs.h"

namespace tacit::codec {
namespace {

struct TwoMeansSettings {
  bool exclude = false;  // whether empty classes are excluded from the mean
  bool by_tensor = false;

  // Returns the encoded size of one sign class.
  [[nodiscard]] std::size_t bytes() const { return (exclude ? 2 : 1) * sizeof(float); }
};

// The elements of a group that have one sign: their mean, and 1 or 0 for whether there are any.
struct SignClass {
  float mean = 0, present = 0;
};

struct Group {
  std::size_t offset, size;
  SignClass positive = {}, negative = {};
};

SignClass make_class(double sum, std::size_t count) {
  if (count == 0) return {};
  return {encode_scale(sum / static_cast<double>(count)), 1};
}

// A2SGD: for each sign, g += global mean - local mean. The node-specific remainder stays local.
class TwoMeansCompressor final : public Compressor {
 public:
  TwoMeansCompressor(const TwoMeansSettings& settings, const Layout& layout) : settings_(settings) {
    if (settings.by_tensor) {
      for (const TensorInfo& tensor : layout.tensors) groups_.push_back({tensor.offset, tensor.size()});
    } else {
      groups_.push_back({0, layout.size()});
    }
  }

  void encode(int /*pass*/, const StepKeys& /*keys*/, const CodecInput& v, Bytes& out) override {
    assert(v.residual.empty() && "two_means does not use error feedback");
    out.resize(2 * groups_.size() * settings_.bytes());
    std::size_t at = 0;
    for (Group& group : groups_) {
      const auto sums = kernels::sums_by_sign(v.input.subspan(group.offset, group.size));
      group.positive = make_class(sums.positive, sums.positives);
      group.negative = make_class(sums.negative, group.size - sums.positives);
      for (const SignClass& local : {group.positive, group.negative}) {
        store_value(local.mean, out, at);
        if (settings_.exclude) store_value(local.present, out, at + sizeof(float));
        at += settings_.bytes();
      }
    }
  }

  void decode(ByteView message, float weight, Vec sum) const override {
    expect_bytes("two_means", message, 2 * groups_.size() * settings_.bytes());
    for (std::size_t at = 0; at < message.size(); at += settings_.bytes()) validate(read_class(message, at));
    std::size_t at = 0;
    for (const Group& group : groups_) {
      const float positive = weight * (mean_of(read_class(message, at)) - group.positive.mean);
      const float negative =
          weight * (mean_of(read_class(message, at + settings_.bytes())) - group.negative.mean);
      kernels::add_by_sign(sum.subspan(group.offset, group.size), positive, negative);
      at += 2 * settings_.bytes();
    }
  }

 private:
  [[nodiscard]] SignClass read_class(ByteView message, std::size_t at) const {
    return {load_value<float>(message, at),
            settings_.exclude ? load_value<float>(message, at + sizeof(float)) : 1};
  }

  // Returns the mean over the nodes whose class is nonempty, or over all nodes with empty=count.
  static float mean_of(const SignClass& entry) { return entry.present > 0 ? entry.mean / entry.present : 0; }

  static void validate(const SignClass& entry) {
    if (!std::isfinite(entry.mean)) fail("two_means: a mean must be finite, got {}", entry.mean);
    if (entry.present >= 0 && entry.present <= 1) return;
    fail("two_means: the fraction of nodes in a mean must be in [0, 1], got {}", entry.present);
  }

  const TwoMeansSettings settings_;
  std::vector<Group> groups_;
};

}  // namespace

std::unique_ptr<Codec> make_two_means(Args& args) {
  TwoMeansSettings settings;
  settings.exclude = args.choice("empty", {"count", "exclude"},
                                 "Whether a node without elements of a sign counts as 0 in that mean, as "
                                 "in the paper, or is excluded") == "exclude";
  settings.by_tensor =
      args.choice("scope", {"model", "tensor"},
                  "Whether the means are computed over the whole model or per tensor") == "tensor";
  auto codec = std::make_unique<Codec>();
  codec->make_compressor = [=](const Layout& layout) {
    return std::make_unique<TwoMeansCompressor>(settings, layout);
  };
  codec->message_bytes = [=](const Layout& layout) {
    return 2 * (settings.by_tensor ? layout.tensors.size() : 1) * settings.bytes();
  };
  codec->is_summable = true;
  codec->decodes_correction = true;
  codec->encode_cost = {.vector_copies = 0.5};
  codec->decode_cost = {.vector_copies = 0.6};
  return codec;
}

}  // namespace tacit::codec
