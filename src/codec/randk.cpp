#include <algorithm>

#include "codec/sparse.h"

namespace tacit::codec {
namespace {

// Samples one index from each of k nearly equal strata using the shared key. Messages therefore need no
// indices and can be averaged across nodes.
class RandkCoder final : public Coder {
 public:
  RandkCoder(std::size_t size, std::size_t k, bool unbiased) : size_(size), places_(k), unbiased_(unbiased) {}

  void write(int /*pass*/, const StepKeys& now, const Source& v, Bytes& out) override {
    out.resize(places_.size() * sizeof(float));
    draw(now.shared);
    std::size_t j = 0;
    for (std::size_t begin = 0; begin < size_; begin += piece) {
      const std::size_t end = std::min(begin + piece, size_);
      (void)taken(v, begin, end - begin);
      for (; j < places_.size() && places_[j] < end; ++j) put_number(take(v, j), out, j * sizeof(float));
    }
  }

  // Uses the indices of the most recently encoded message.
  void read(ByteView message, float weight, Vec sum) const override {
    expect_bytes("randk", message, places_.size() * sizeof(float));
    for (std::size_t j = 0; j < places_.size(); ++j) {
      sum[places_[j]] += weight * number_at<float>(message, j * sizeof(float));
    }
  }

 private:
  [[nodiscard]] std::size_t stratum(std::size_t j) const { return j * size_ / places_.size(); }

  void draw(Key shared) {
    std::size_t begin = 0;
    for (std::size_t j = 0; j < places_.size(); ++j) {
      const std::size_t end = stratum(j + 1);
      places_[j] = static_cast<std::uint32_t>(begin + shared.below(end - begin, j));
      begin = end;
    }
  }

  [[nodiscard]] float take(const Source& v, std::size_t j) const {
    const std::size_t place = places_[j];
    if (unbiased_) return v.fresh[place] * static_cast<float>(stratum(j + 1) - stratum(j));
    const float value = said(v)[place];
    if (!v.memory.empty()) v.memory[place] = 0;
    return value;
  }

  std::size_t size_;
  std::vector<std::uint32_t> places_;
  bool unbiased_;
};

class Randk final : public Biased {
 public:
  explicit Randk(Args& args)
      : density_(args.number("density", 0.01, "Fraction of the elements to send", share())),
        unbiased_(
            args.flag("unbiased", false,
                      "Rescale the values to an unbiased estimate instead of using error feedback")) {
    read_keep(args);
  }

  std::unique_ptr<Coder> start(const Layout& layout) const override {
    check_places("randk", layout);
    return std::make_unique<RandkCoder>(layout.size(), share_of(density_, layout.size()), unbiased_);
  }
  std::size_t bytes(const Layout& layout) const override {
    return share_of(density_, layout.size()) * sizeof(float);
  }
  bool summable() const override { return true; }
  bool biased() const override { return !unbiased_; }
  double contraction(const Layout& /*layout*/) const override {
    return unbiased_ ? std::max(0.0, 2 - 1 / density_) : density_;
  }

 private:
  double density_;
  bool unbiased_;
};

}  // namespace

std::unique_ptr<Codec> make_randk(Args& args) {
  return make<Randk>(args);
}

}  // namespace tacit::codec
