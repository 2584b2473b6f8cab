#include "inner/inner.h"

#include <array>
#include <cmath>

#include "math/product.h"
#include "rate/rate.h"

namespace tacit {
namespace inner {
namespace {

// Parses the arguments common to all optimizers: the learning rate, its schedule and gradient clipping.
class Scheduled : public Inner {
 public:
  double rate(long step, long steps) const final { return rate_ * schedule_->factor(step, steps); }
  double longest() const final { return clip_; }

 protected:
  Scheduled(Args& args, double rate)
      : rate_(args.number("lr", rate, "Peak learning rate", at_least(0))) {}
  [[nodiscard]] double height() const { return rate_; }
  void read_rest(Args& args) {
    schedule_ = rates().make(args.policy("schedule", "constant", "Learning rate schedule"));
    clip_ = args.number("clip", 0, "Maximum global gradient norm; 0 disables clipping",
                        at_least(0));
  }

 private:
  double rate_;
  std::unique_ptr<Rate> schedule_;
  double clip_ = 0;
};

// Calls body(offset, size, decay) for each maximal run of adjacent tensors with the same weight decay. A
// uniform layout takes one call.
template <class Body>
void over_stretches(const Layout& layout, double decay, Body body) {
  if (decay == 0) return body(std::size_t{0}, layout.size(), 0.0);
  std::size_t begin = 0;
  for (std::size_t p = 0; p < layout.parts.size(); ++p) {
    const Part& part = layout.parts[p];
    if (p + 1 < layout.parts.size() && layout.parts[p + 1].decay == part.decay) continue;
    const std::size_t end = part.offset + part.size();
    body(begin, end - begin, part.decay ? decay : 0.0);
    begin = end;
  }
}

// Combines the terms, skipping the first (the weight decay term) if `decay` is 0.
void combine_decaying(const Ops& ops, Buffer out, double decay, std::span<const Term> terms) {
  ops.combine(out, decay == 0 ? terms.subspan(1) : terms);
}

// As in PyTorch: g += weight_decay * x; m = momentum * m + g; x -= lr * (nesterov ? g + momentum * m : m).
class Sgd final : public Scheduled {
 public:
  explicit Sgd(Args& args)
      : Scheduled(args, 0.1),
        momentum_(args.number("momentum", 0, "Momentum factor", fraction())),
        nesterov_(args.flag("nesterov", false, "Use Nesterov momentum")),
        decay_(args.number("weight_decay", 0, "Weight decay (L2 penalty), added to the gradient", at_least(0))) {
    read_rest(args);
    if (nesterov_ && momentum_ == 0) fail("sgd: nesterov requires a positive momentum, got 0; try momentum=0.9");
  }

  int buffers() const override { return momentum_ > 0 ? 1 : 0; }

  void step(const Ops& ops, const Layout& layout, const InnerStep& now) const override {
    over_stretches(layout, decay_, [&](std::size_t offset, std::size_t size, double decay) {
      const Buffer x = now.x.part(offset, size);
      const Buffer g = now.gradient.part(offset, size);
      // The small terms are summed before x is added, so x is rounded only once.
      const auto down = static_cast<float>(-now.rate);
      const Term pull{static_cast<float>(-now.rate * decay), x};
      if (buffers() == 0) return combine_decaying(ops, x, decay, std::array{pull, Term{down, g}, Term{1, x}});

      const Buffer m = now.state[0].part(offset, size);
      const Term pulled{static_cast<float>(decay), x};
      const auto kept = static_cast<float>(momentum_);
      combine_decaying(ops, m, decay, std::array{pulled, Term{kept, m}, Term{1, g}});
      if (!nesterov_) return ops.combine(x, std::array{Term{down, m}, Term{1, x}});
      const auto ahead = static_cast<float>(-now.rate * momentum_);
      combine_decaying(ops, x, decay, std::array{pull, Term{down, g}, Term{ahead, m}, Term{1, x}});
    });
  }

 private:
  double momentum_;
  bool nesterov_;
  double decay_;
};

// Computes the Adam update direction (Kingma and Ba 2015). Bias corrections use the same float32 betas as the
// moving averages.
class Adam : public Scheduled {
 public:
  int buffers() const final { return 2; }

 protected:
  Adam(Args& args, double epsilon, const char* decay_help, double rate = 0.001)
      : Scheduled(args, rate),
        beta1_(read_beta(args, "beta1", 0.9, "Decay rate of the first moment")),
        beta2_(read_beta(args, "beta2", 0.999, "Decay rate of the second moment")),
        epsilon_(static_cast<float>(
            args.number("epsilon", epsilon, "Term added to the denominator for numerical stability", at_least(1e-30)))),
        decay_(args.number("weight_decay", 0.01, decay_help, at_least(0))) {
    read_rest(args);
  }

  // Updates both moments and overwrites the gradient with the update direction.
  void direct(const Ops& ops, const InnerStep& now) const {
    const Buffer g = now.gradient, m = now.state[0], v = now.state[1];
    ops.combine(m, std::array{Term{beta1_, m}, Term{1 - beta1_, g}});
    ops.second_moment(v, g, beta2_);
    ops.adam_direction(g, m, v, {correction(beta1_, now.step), correction(beta2_, now.step), epsilon_});
  }
  [[nodiscard]] double decay() const { return decay_; }

 private:
  // A beta closer to 1 would round to 1 in float32, and the bias correction would divide by zero.
  static float read_beta(Args& args, const std::string& name, double fallback, const std::string& help) {
    return static_cast<float>(args.number(name, fallback, help, between(0, 0.9999999)));
  }

  // Returns 1 / (1 - beta^t), where t = step + 1.
  static float correction(double beta, long step) {
    return static_cast<float>(1 / (1 - std::pow(beta, static_cast<double>(step + 1))));
  }

  float beta1_, beta2_, epsilon_;
  double decay_;
};

// AdamW (Loshchilov and Hutter 2019), as in PyTorch: weight decay bypasses the moments.
class AdamW final : public Adam {
 public:
  explicit AdamW(Args& args) : Adam(args, 1e-8, "Decoupled weight decay") {}

  void step(const Ops& ops, const Layout& layout, const InnerStep& now) const override {
    direct(ops, now);
    over_stretches(layout, decay(), [&](std::size_t offset, std::size_t size, double decay) {
      const Buffer x = now.x.part(offset, size), direction = now.gradient.part(offset, size);
      const Term pull{static_cast<float>(-now.rate * decay), x};
      const auto down = static_cast<float>(-now.rate);
      combine_decaying(ops, x, decay, std::array{pull, Term{down, direction}, Term{1, x}});
    });
  }
};

// Muon (Jordan et al. 2024): updates matrices with their orthogonalized momentum. Embeddings, the output
// layer, biases and scales use AdamW.
class Muon final : public Adam {
 public:
  explicit Muon(Args& args)
      : Adam(args, 1e-8, "Decoupled weight decay", 0.02),
        momentum_(
            args.number("momentum", 0.95, "Momentum factor for matrices", fraction())),
        others_(args.number("adamw_lr", 3e-4,
                            "Peak learning rate of the parameters that use AdamW",
                            at_least(0))) {}

  void step(const Ops& ops, const Layout& layout, const InnerStep& now) const override {
    const std::size_t last = last_matrix(layout);
    for (std::size_t p = 0; p < layout.parts.size(); ++p) {
      const Part& part = layout.parts[p];
      const auto of = [&](const Buffer& buffer) { return buffer.part(part.offset, part.size()); };
      const Buffer x = of(now.x), g = of(now.gradient);
      const std::array state{of(now.state[0]), of(now.state[1])};
      double rate = now.rate, reach = 1;
      if (is_matrix(part) && p != last) {
        turn(ops, part, g, state[0]);
        reach = std::sqrt(std::max(1.0, static_cast<double>(part.rows) / static_cast<double>(part.cols)));
      } else {
        direct(ops, {x, g, state, now.step, now.rate});
        rate *= height() > 0 ? others_ / height() : 0;
      }
      const Term pull{static_cast<float>(part.decay ? -rate * decay() : 0), x};
      ops.combine(x, std::array{pull, Term{static_cast<float>(-rate * reach), g}, Term{1, x}});
    }
  }

 private:
  static bool is_matrix(const Part& part) { return part.rows > 1 && part.cols > 1 && !part.table; }
  // Returns the index of the output layer, or the number of tensors if there are fewer than two matrices.
  static std::size_t last_matrix(const Layout& layout) {
    std::size_t count = 0, last = layout.parts.size();
    for (std::size_t p = 0; p < layout.parts.size(); ++p) {
      if (!is_matrix(layout.parts[p])) continue;
      ++count;
      last = p;
    }
    return count > 1 ? last : layout.parts.size();
  }

  // Overwrites g with its orthogonalized Nesterov momentum.
  void turn(const Ops& ops, const Part& part, const Buffer& g, const Buffer& m) const {
    thread_local std::vector<float> staged, workspace;
    const auto kept = static_cast<float>(momentum_);
    ops.combine(m, std::array{Term{kept, m}, Term{1, g}});
    ops.combine(g, std::array{Term{1, g}, Term{kept, m}});
    const Vec seen = on_host(ops, g, staged);
    kernels::orthogonalise(seen.data(), part.rows, part.cols, workspace);
    if (ops.host(g).empty()) ops.write(seen, g);
  }

  double momentum_, others_;
};

// LAMB (You et al. 2020, Algorithm 2 with phi(z) = z): each tensor's update is proportional to its norm.
class Lamb final : public Adam {
 public:
  explicit Lamb(Args& args) : Adam(args, 1e-6, "Weight decay, added to the update direction") {}

  void step(const Ops& ops, const Layout& layout, const InnerStep& now) const override {
    direct(ops, now);
    for (const Part& part : layout.parts) {
      const Buffer x = now.x.part(part.offset, part.size()), r = now.gradient.part(part.offset, part.size());
      if (part.decay && decay() != 0) {
        ops.combine(r, std::array{Term{static_cast<float>(decay()), x}, Term{1, r}});
      }
      const double length = std::sqrt(ops.dot(x, x)), reach = std::sqrt(ops.dot(r, r));
      const double trust = length > 0 && reach > 0 ? length / reach : 1;
      ops.combine(x, std::array{Term{static_cast<float>(-now.rate * trust), r}, Term{1, x}});
    }
  }
};

}  // namespace
}  // namespace inner

const Shelf<Inner>& inners() {
  using namespace inner;
  static constexpr Item<Inner> items[] = {
      {"sgd", "SGD with optional momentum and weight decay", make<Sgd>},
      {"adamw", "Adam with decoupled weight decay", make<AdamW>},
      {"lamb", "Adam with the update of each tensor scaled to its norm (LAMB)", make<Lamb>},
      {"muon", "Orthogonalized momentum for matrices and AdamW for other parameters (Muon)", make<Muon>},
  };
  static constexpr Shelf<Inner> shelf("inner optimizer", items);
  return shelf;
}

}  // namespace tacit
