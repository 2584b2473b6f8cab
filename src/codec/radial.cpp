#include <algorithm>
#include <cmath>
#include <cstring>

#include "codec/wire.h"

namespace tacit::codec {
namespace {

// Radial-directional averaging (Decoupled DiLoCo, 2026). The nodes' updates are nearly orthogonal, so their
// mean shrinks as nodes are added. This codec averages the direction and the norm of each tensor separately.
// A message holds the normalized tensors followed by their norms.
class RadialCoder final : public Coder {
 public:
  explicit RadialCoder(const Layout& layout) : layout_(layout), heard_(layout.size() + layout.parts.size()) {}

  void write(int /*pass*/, const StepKeys& /*now*/, const Source& v, Bytes& out) override {
    out.resize(bytes(layout_));
    auto* const said = reinterpret_cast<float*>(out.data());
    for (std::size_t p = 0; p < layout_.parts.size(); ++p) {
      const Part& part = layout_.parts[p];
      const float* const from = v.fresh.data() + part.offset;
      const double length = part.table ? 1 : std::sqrt(kernels::dot(from, from, part.size()));
      const auto scale = static_cast<float>(length > 0 ? 1 / length : 0);
      const Term term{scale, {const_cast<float*>(from), part.size()}};
      kernels::combine(said + part.offset, part.size(), {&term, 1});
      said[layout_.size() + p] = static_cast<float>(length);
    }
  }

  void read(ByteView message, float weight, Vec sum) const override {
    expect_bytes("radial", message, bytes(layout_));
    if (!message.empty()) std::memcpy(heard_.data(), message.data(), message.size());
    for (std::size_t p = 0; p < layout_.parts.size(); ++p) {
      const Part& part = layout_.parts[p];
      float* const direction = heard_.data() + part.offset;
      const float scale = weight * length_of(part, direction, heard_[layout_.size() + p]);
      float* const to = sum.data() + part.offset;
      const Term terms[] = {{1, {to, part.size()}}, {scale, {direction, part.size()}}};
      kernels::combine(to, part.size(), terms);
    }
  }

  static std::size_t bytes(const Layout& layout) {
    return (layout.size() + layout.parts.size()) * sizeof(float);
  }

 private:
  // Returns the factor that scales the mean direction to the mean norm. If the directions nearly cancel, the
  // remainder is noise and is not renormalized.
  static float length_of(const Part& part, const float* direction, float mean_length) {
    constexpr double cancelled = 0.01;
    if (part.table) return 1;
    const double left = std::sqrt(kernels::dot(direction, direction, part.size()));
    return left < cancelled ? mean_length : static_cast<float>(mean_length / left);
  }

  const Layout layout_;
  mutable std::vector<float> heard_;  // scratch copy of a message
};

class Radial final : public Codec {
 public:
  std::unique_ptr<Coder> start(const Layout& layout) const override {
    return std::make_unique<RadialCoder>(layout);
  }
  std::size_t bytes(const Layout& layout) const override { return RadialCoder::bytes(layout); }
  bool summable() const override { return true; }
};

}  // namespace

std::unique_ptr<Codec> make_radial(Args& args) {
  return make<Radial>(args);
}

}  // namespace tacit::codec
