#include "outer/outer.h"

#include <array>

namespace tacit {
namespace outer {
namespace {

class Average final : public Outer {
 public:
  bool anchored() const override { return false; }
  void step(const Ops& ops, const OuterStep& now) const override { ops.copy(now.agreed, now.anchor); }
};

// Overwrites the anchor with anchor - averaged, which is exact for nearby models. Callers add the model last.
Buffer displaced(const Ops& ops, const OuterStep& now) {
  ops.combine(now.anchor, std::array{Term{1, now.anchor}, Term{-1, now.agreed}});
  return now.anchor;
}

// SlowMo (Wang et al. 2020): u = momentum * u + (anchor - averaged) / g; anchor -= lr * g * u, where g is the
// inner learning rate.
class SlowMo final : public Outer {
 public:
  explicit SlowMo(Args& args)
      : momentum_(args.number("momentum", 0.5, "Slow momentum factor", fraction())),
        rate_(args.number("lr", 1, "Slow learning rate, as a multiple of the inner learning rate", above(0))) {}

  int buffers() const override { return 1; }

  void step(const Ops& ops, const OuterStep& now) const override {
    // With a zero learning rate the local steps changed nothing, and u would divide by zero.
    if (now.rate <= 0) return ops.copy(now.agreed, now.anchor);
    const Buffer moved = displaced(ops, now), u = now.state[0];
    const auto kept = static_cast<float>(momentum_), down = static_cast<float>(-rate_ * now.rate);
    ops.combine(u, std::array{Term{kept, u}, Term{static_cast<float>(1 / now.rate), moved}});
    ops.combine(now.anchor, std::array{Term{1, moved}, Term{down, u}, Term{1, now.agreed}});
  }

 private:
  double momentum_, rate_;
};

// DiLoCo (Douillard et al. 2023), with PyTorch's Nesterov update: D = anchor - averaged; m = momentum * m +
// D; anchor -= lr * (D + momentum * m). Independent of the inner learning rate.
class Nesterov final : public Outer {
 public:
  explicit Nesterov(Args& args)
      : rate_(args.number("lr", 0.7, "Outer learning rate", above(0))),
        momentum_(args.number("momentum", 0.9, "Outer momentum factor", fraction())) {}

  int buffers() const override { return 1; }

  void step(const Ops& ops, const OuterStep& now) const override {
    const Buffer moved = displaced(ops, now), m = now.state[0];
    ops.combine(m, std::array{Term{static_cast<float>(momentum_), m}, Term{1, moved}});
    const auto left = static_cast<float>(1 - rate_), down = static_cast<float>(-rate_ * momentum_);
    ops.combine(now.anchor, std::array{Term{left, moved}, Term{down, m}, Term{1, now.agreed}});
  }

 private:
  double rate_, momentum_;
};

// NoLoCo (Kolehmainen et al. 2025), heavy-ball momentum: m = momentum * m + lr * (averaged - anchor); anchor
// += m.
class HeavyBall final : public Outer {
 public:
  explicit HeavyBall(Args& args)
      : rate_(args.number("lr", 0.7, "Outer learning rate", above(0))),
        momentum_(args.number("momentum", 0.5, "Outer momentum factor", fraction())) {}

  int buffers() const override { return 1; }

  void step(const Ops& ops, const OuterStep& now) const override {
    const Buffer moved = displaced(ops, now), m = now.state[0];
    ops.combine(m,
                std::array{Term{static_cast<float>(momentum_), m}, Term{static_cast<float>(-rate_), moved}});
    ops.combine(now.anchor, std::array{Term{1, moved}, Term{1, m}, Term{1, now.agreed}});
  }

 private:
  double rate_, momentum_;
};

// GASLoC: anchor = averaged + momentum * (sent - previously sent). The first round has no momentum term.
class Velocity final : public Outer {
 public:
  explicit Velocity(Args& args)
      : momentum_(args.number("momentum", 0.2,
                              "Momentum factor applied to this node's own change since the previous round",
                              fraction())) {}

  int buffers() const override { return 1; }
  bool wants_sent() const override { return true; }

  void step(const Ops& ops, const OuterStep& now) const override {
    const Buffer sent = now.sent.size > 0 ? now.sent : now.agreed, last = now.state[0];
    const bool first = ops.dot(last, last) == 0;
    const auto again = static_cast<float>(first ? 0 : momentum_);
    ops.combine(now.anchor, std::array{Term{again, sent}, Term{-again, last}, Term{1, now.agreed}});
    ops.copy(sent, last);
  }

 private:
  double momentum_;
};

}  // namespace
}  // namespace outer

const Shelf<Outer>& outers() {
  using namespace outer;
  static constexpr Item<Outer> items[] = {
      {"average", "Use the average as the new model", make<Average>},
      {"slowmo", "Slow momentum on the averaged update, in units of gradients (SlowMo)", make<SlowMo>},
      {"nesterov", "Nesterov momentum on the averaged update, in units of parameters (DiLoCo)", make<Nesterov>},
      {"heavy_ball", "Heavy-ball momentum on the result of a global average or gossip round (NoLoCo)",
       make<HeavyBall>},
      {"velocity", "Momentum on the node's own change since the previous gossip round (GASLoC)",
       make<Velocity>},
  };
  static constexpr Shelf<Outer> shelf("outer optimizer", items);
  return shelf;
}

}  // namespace tacit
