#include "algorithms/optimizer/outer_optimizer.h"

#include <array>

namespace tacit {
namespace {

class Average final : public OuterOptimizer {
 public:
  bool needs_anchor() const override { return false; }
  void step(const Ops& ops, const OuterStep& context) const override {
    ops.copy(context.averaged, context.anchor);
  }
};

// Overwrites the anchor with anchor - averaged, which is exact for nearby models. Callers add the model last.
Buffer pseudo_gradient(const Ops& ops, const OuterStep& context) {
  ops.combine(context.anchor, std::array{Term{1, context.anchor}, Term{-1, context.averaged}});
  return context.anchor;
}

// SlowMo (Wang et al. 2020): u = momentum * u + (anchor - averaged) / g; anchor -= lr * g * u, where g is the
// inner learning rate.
class SlowMo final : public OuterOptimizer {
 public:
  explicit SlowMo(Args& args)
      : momentum_(args.number("momentum", 0.5, "Slow momentum factor", proper_fraction())),
        lr_(args.number("lr", 1, "Slow learning rate, as a multiple of the inner learning rate",
                        greater_than(0))) {}

  int num_buffers() const override { return 1; }

  void step(const Ops& ops, const OuterStep& context) const override {
    // With a zero learning rate the local steps changed nothing, and u would divide by zero.
    if (context.inner_lr <= 0) return ops.copy(context.averaged, context.anchor);
    const Buffer delta = pseudo_gradient(ops, context), u = context.state[0];
    const auto beta = static_cast<float>(momentum_), step_size = static_cast<float>(-lr_ * context.inner_lr);
    ops.combine(u, std::array{Term{beta, u}, Term{static_cast<float>(1 / context.inner_lr), delta}});
    ops.combine(context.anchor, std::array{Term{1, delta}, Term{step_size, u}, Term{1, context.averaged}});
  }

 private:
  double momentum_, lr_;
};

// DiLoCo (Douillard et al. 2023), with PyTorch's Nesterov update. Independent of the inner learning rate:
// D = anchor - averaged; m = momentum * m + D; anchor -= lr * (D + momentum * m).
class Nesterov final : public OuterOptimizer {
 public:
  explicit Nesterov(Args& args)
      : lr_(args.number("lr", 0.7, "Outer learning rate", greater_than(0))),
        momentum_(args.number("momentum", 0.9, "Outer momentum factor", proper_fraction())) {}

  int num_buffers() const override { return 1; }

  void step(const Ops& ops, const OuterStep& context) const override {
    const Buffer delta = pseudo_gradient(ops, context), m = context.state[0];
    ops.combine(m, std::array{Term{static_cast<float>(momentum_), m}, Term{1, delta}});
    const auto delta_weight = static_cast<float>(1 - lr_), step_size = static_cast<float>(-lr_ * momentum_);
    ops.combine(context.anchor,
                std::array{Term{delta_weight, delta}, Term{step_size, m}, Term{1, context.averaged}});
  }

 private:
  double lr_, momentum_;
};

// NoLoCo (Kolehmainen et al. 2025), heavy-ball momentum:
// m = momentum * m + lr * (averaged - anchor); anchor += m.
class HeavyBall final : public OuterOptimizer {
 public:
  explicit HeavyBall(Args& args)
      : lr_(args.number("lr", 0.7, "Outer learning rate", greater_than(0))),
        momentum_(args.number("momentum", 0.5, "Outer momentum factor", proper_fraction())) {}

  int num_buffers() const override { return 1; }

  void step(const Ops& ops, const OuterStep& context) const override {
    const Buffer delta = pseudo_gradient(ops, context), m = context.state[0];
    ops.combine(m, std::array{Term{static_cast<float>(momentum_), m}, Term{static_cast<float>(-lr_), delta}});
    ops.combine(context.anchor, std::array{Term{1, delta}, Term{1, m}, Term{1, context.averaged}});
  }

 private:
  double lr_, momentum_;
};

// GASLoC: anchor = averaged + momentum * (sent - previously sent). The first round has no momentum term.
class Velocity final : public OuterOptimizer {
 public:
  explicit Velocity(Args& args)
      : momentum_(args.number("momentum", 0.2,
                              "Momentum factor applied to this node's own change since the previous round",
                              proper_fraction())) {}

  int num_buffers() const override { return 1; }
  bool wants_sent() const override { return true; }

  void step(const Ops& ops, const OuterStep& context) const override {
    const Buffer sent = context.sent.size > 0 ? context.sent : context.averaged, last = context.state[0];
    const bool first = ops.dot(last, last) == 0;
    const auto beta = static_cast<float>(first ? 0 : momentum_);
    ops.combine(context.anchor, std::array{Term{beta, sent}, Term{-beta, last}, Term{1, context.averaged}});
    ops.copy(sent, last);
  }

 private:
  double momentum_;
};

}  // namespace

const Registry<OuterOptimizer>& outer_optimizers() {
  static constexpr RegistryEntry<OuterOptimizer> items[] = {
      {"average", "Use the average as the new model", make<Average>},
      {"slowmo", "Slow momentum on the averaged update, in units of gradients (SlowMo)", make<SlowMo>},
      {"nesterov", "Nesterov momentum on the averaged update, in units of parameters (DiLoCo)",
       make<Nesterov>},
      {"heavy_ball", "Heavy-ball momentum on the result of a global average or gossip round (NoLoCo)",
       make<HeavyBall>},
      {"velocity", "Momentum on the node's own change since the previous gossip round (GASLoC)",
       make<Velocity>},
  };
  static constexpr Registry<OuterOptimizer> registry("outer optimizer", items);
  return registry;
}

}  // namespace tacit
