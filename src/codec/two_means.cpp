#include "codec/wire.h"
#include "math/signs.h"

namespace tacit::codec {
namespace {

struct TwoMeansSettings {
  bool exclude = false;  // whether empty classes are excluded from the mean
  bool by_tensor = false;

  // Returns the encoded size of one sign class.
  [[nodiscard]] std::size_t bytes() const { return (exclude ? 2 : 1) * sizeof(float); }
};

// The elements of a group that have one sign: their mean, and 1 or 0 for whether there are any.
struct Class {
  float mean = 0, has = 0;
};

struct Group {
  std::size_t offset, size;
  Class positive = {}, negative = {};
};

Class class_of(double sum, std::size_t count) {
  if (count == 0) return {};
  return {scale_to_send(sum / static_cast<double>(count)), 1};
}

// A2SGD: for each sign, g += global mean - local mean. The node-specific remainder stays local.
class TwoMeansCoder final : public Coder {
 public:
  TwoMeansCoder(const TwoMeansSettings& settings, const Layout& layout) : settings_(settings) {
    if (settings.by_tensor) {
      for (const Part& part : layout.parts) groups_.push_back({part.offset, part.size()});
    } else {
      groups_.push_back({0, layout.size()});
    }
  }

  void write(int /*pass*/, const StepKeys& /*now*/, const Source& v, Bytes& out) override {
    assert(v.memory.empty() && "two_means does not use error feedback");
    out.resize(2 * groups_.size() * settings_.bytes());
    std::size_t at = 0;
    for (Group& group : groups_) {
      const auto sums = kernels::sums_by_sign(v.fresh.subspan(group.offset, group.size));
      group.positive = class_of(sums.positive, sums.positives);
      group.negative = class_of(sums.negative, group.size - sums.positives);
      for (const Class& own : {group.positive, group.negative}) {
        put_number(own.mean, out, at);
        if (settings_.exclude) put_number(own.has, out, at + sizeof(float));
        at += settings_.bytes();
      }
    }
  }

  void read(ByteView message, float weight, Vec sum) const override {
    expect_bytes("two_means", message, 2 * groups_.size() * settings_.bytes());
    for (std::size_t at = 0; at < message.size(); at += settings_.bytes()) check(class_at(message, at));
    std::size_t at = 0;
    for (const Group& group : groups_) {
      const float positive = weight * (mean_of(class_at(message, at)) - group.positive.mean);
      const float negative =
          weight * (mean_of(class_at(message, at + settings_.bytes())) - group.negative.mean);
      kernels::add_by_sign(sum.subspan(group.offset, group.size), positive, negative);
      at += 2 * settings_.bytes();
    }
  }

 private:
  [[nodiscard]] Class class_at(ByteView message, std::size_t at) const {
    return {number_at<float>(message, at),
            settings_.exclude ? number_at<float>(message, at + sizeof(float)) : 1};
  }

  // Returns the mean over the nodes whose class is nonempty, or over all nodes with empty=count.
  static float mean_of(const Class& said) { return said.has > 0 ? said.mean / said.has : 0; }

  static void check(const Class& said) {
    if (!std::isfinite(said.mean)) fail("two_means: a mean must be finite, got {}", said.mean);
    if (said.has >= 0 && said.has <= 1) return;
    fail("two_means: the fraction of nodes in a mean must be in [0, 1], got {}", said.has);
  }

  const TwoMeansSettings settings_;
  std::vector<Group> groups_;
};

class TwoMeans final : public Codec {
 public:
  explicit TwoMeans(Args& args) {
    settings_.exclude =
        args.choice("empty", {"count", "exclude"},
                    "Whether a node without elements of a sign counts as 0 in that mean, as in the paper, or is excluded") == "exclude";
    settings_.by_tensor = args.choice("scope", {"model", "tensor"},
                                      "Whether the means are computed over the whole model or per tensor") == "tensor";
  }

  std::unique_ptr<Coder> start(const Layout& layout) const override {
    return std::make_unique<TwoMeansCoder>(settings_, layout);
  }
  std::size_t bytes(const Layout& layout) const override {
    return 2 * (settings_.by_tensor ? layout.parts.size() : 1) * settings_.bytes();
  }
  bool summable() const override { return true; }
  bool corrects() const override { return true; }

 private:
  TwoMeansSettings settings_;
};

}  // namespace

std::unique_ptr<Codec> make_two_means(Args& args) {
  return make<TwoMeans>(args);
}

}  // namespace tacit::codec
