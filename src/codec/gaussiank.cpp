#include <algorithm>
#include <cmath>

#include "codec/sparse.h"

namespace tacit::codec {
namespace {

using kernels::Magnitude;
using kernels::Moments;

constexpr int most_tries = 3;

// Returns the magnitude of the largest float that does not exceed `bound`.
Magnitude floor_of(double bound) {
  constexpr double top = std::numeric_limits<float>::max();
  const double exact = std::min(bound, top);
  auto floor = static_cast<float>(exact);
  if (floor > exact) floor = std::nextafter(floor, 0.0f);
  return kernels::magnitude(floor);
}

class GaussiankCoder final : public Coder {
 public:
  GaussiankCoder(double density, double bound) : density_(density), bound_(bound) {}

  // Sends no entries if the input is all zeros or its mean is not finite.
  void write(int /*pass*/, const StepKeys& /*now*/, const Source& v, Bytes& out) override {
    const Moments moments = measure(v);
    picks_.count = 0;
    const double bound = std::abs(moments.mean()) + moments.deviation() * bound_;
    if (bound > 0) choose(said(v), bound);
    clear(picks_, v.memory);
    const auto count = static_cast<std::uint32_t>(picks_.count);
    out.resize(sizeof(count) + count * bytes_of_entry);
    put_number(count, out, 0);
    write_entries(picks_, out.data() + sizeof(count));
  }

  void read(ByteView message, float weight, Vec sum) const override {
    if (message.size() < sizeof(std::uint32_t)) {
      fail("gaussiank: a message must have at least {} bytes, got {}", sizeof(std::uint32_t), message.size());
    }
    const auto count = number_at<std::uint32_t>(message, 0);
    const std::size_t size = sizeof(count) + count * bytes_of_entry;
    if (message.size() != size) {
      fail("gaussiank: a message of {} entries must have {} bytes, got {}", count, size, message.size());
    }
    add_entries("gaussiank", message.subspan(sizeof(count)), weight, sum);
  }

 private:
  static Moments measure(const Source& v) {
    const std::size_t size = v.fresh.size();
    Moments moments;
    for (std::size_t begin = 0; begin < size; begin += piece) {
      const ConstVec numbers = taken(v, begin, std::min(piece, size - begin));
      if (begin == 0) moments.centre = static_cast<double>(numbers[0]);
      kernels::add_moments(numbers.data(), numbers.size(), moments);
    }
    return moments;
  }

  // Selects |v| > bound. While the count misses its target by more than a third, the bound is multiplied by
  // 0.5 or 1.5. After three tries, falls back to exact top-k with ties going to the lower index; otherwise a
  // light-tailed input could send nothing while its residual grows without limit.
  void choose(ConstVec v, double bound) {
    const std::size_t target = share_of(density_, v.size());
    const std::size_t most = 4 * target / 3;
    picks_.make_room(std::min(v.size(), most + piece));
    for (int tries = 0; tries < most_tries; ++tries) {
      const bool many = !pick(v, floor_of(bound), most);
      if (!many && 3 * picks_.count >= 2 * target) return;
      bound *= many ? 1.5 : 0.5;
    }
    const kernels::Rank rank = kernels::nth_largest(v, target);
    pick(v, std::max(0, rank.magnitude - 1), v.size());  // excludes zeros
    keep_largest(picks_, rank, {});
  }

  // Selects magnitudes above `threshold`. Stops early and returns false if there are more than `max_count`.
  bool pick(ConstVec v, Magnitude floor, std::size_t most) {
    picks_.count = 0;
    for (std::size_t begin = 0; begin < v.size() && picks_.count <= most; begin += piece) {
      picks_.make_room(picks_.count + piece);
      kernels::pick_above(v.data(), {begin, std::min(begin + piece, v.size())}, floor, picks_);
    }
    return picks_.count <= most;
  }

  double density_, bound_;
  kernels::Picks picks_;
};

class Gaussiank final : public Biased {
 public:
  explicit Gaussiank(Args& args)
      : density_(args.number("density", 0.001, "Approximate fraction of the elements to send", share())),
        bound_(normal_bound(density_)) {
    read_keep(args);
  }

  std::unique_ptr<Coder> start(const Layout& layout) const override {
    check_places("gaussiank", layout);
    return std::make_unique<GaussiankCoder>(density_, bound_);
  }
  std::size_t bytes(const Layout& layout) const override {
    return sizeof(std::uint32_t) + share_of(density_, layout.size()) * bytes_of_entry;
  }
  bool varies() const override { return true; }
  double contraction(const Layout& /*layout*/) const override { return length_of_largest(density_); }

 private:
  double density_, bound_;
};

}  // namespace

std::unique_ptr<Codec> make_gaussiank(Args& args) {
  return make<Gaussiank>(args);
}

}  // namespace tacit::codec
