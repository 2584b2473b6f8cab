#include "rate/rate.h"

#include <algorithm>
#include <cmath>
#include <numbers>
#include <vector>

namespace tacit {
namespace rate {
namespace {

// A linear warmup from `start_factor` to 1, available in every schedule.
class WarmUp {
 public:
  explicit WarmUp(Args& args)
      : steps_(args.whole("warmup", 0, "Number of linear warmup steps", at_least(0))),
        from_(args.number("start_factor", 0, "Fraction of the peak learning rate at the start of warmup", between(0, 1))) {}

  [[nodiscard]] long steps() const { return steps_; }
  [[nodiscard]] double factor(long step) const {
    if (step >= steps_) return 1;
    return from_ + (1 - from_) * static_cast<double>(step) / static_cast<double>(steps_);
  }

 private:
  long steps_;
  double from_;
};

class Constant final : public Rate {
 public:
  explicit Constant(Args& args) : warmup_(args) {}

  double factor(long step, long /*steps*/) const override { return warmup_.factor(step); }

 private:
  WarmUp warmup_;
};

class Halving final : public Rate {
 public:
  explicit Halving(Args& args)
      : every_(args.whole("every", 1000, "Number of steps between halvings of the learning rate", at_least(1))),
        warmup_(args) {}

  double factor(long step, long /*steps*/) const override {
    const long passed = step / every_;
    return warmup_.factor(step) * std::pow(0.5, static_cast<double>(passed));
  }

 private:
  long every_;
  WarmUp warmup_;
};

class Step final : public Rate {
 public:
  explicit Step(Args& args)
      : milestones_(args.numbers("milestones", required, "Steps at which the learning rate decays", at_least(0))),
        factor_(args.number("factor", 0.1, "Factor applied to the learning rate at each milestone", between(0, 1))),
        warmup_(args) {}

  double factor(long step, long /*steps*/) const override {
    const auto passed = std::count_if(milestones_.begin(), milestones_.end(), [&](double milestone) {
      return milestone <= static_cast<double>(step);
    });
    return warmup_.factor(step) * std::pow(factor_, static_cast<double>(passed));
  }

 private:
  std::vector<double> milestones_;
  double factor_;
  WarmUp warmup_;
};

// Cosine decay from the end of the warmup to the end of the run.
class Cosine final : public Rate {
 public:
  explicit Cosine(Args& args)
      : to_(args.number("end_factor", 0, "Fraction of the peak learning rate at the end of the run", between(0, 1))),
        warmup_(args) {}

  double factor(long step, long steps) const override {
    const long length = std::max(1L, steps - warmup_.steps());
    const long gone = std::clamp(step - warmup_.steps(), 0L, length);
    const double angle = std::numbers::pi * static_cast<double>(gone) / static_cast<double>(length);
    return warmup_.factor(step) * (to_ + (1 - to_) * (1 + std::cos(angle)) / 2);
  }

 private:
  double to_;
  WarmUp warmup_;
};

}  // namespace
}  // namespace rate

const Shelf<Rate>& rates() {
  using namespace rate;
  static constexpr Item<Rate> items[] = {
      {"constant", "Constant learning rate", make<Constant>},
      {"halving", "Halve the learning rate at a fixed interval", make<Halving>},
      {"step", "Multiply the learning rate by a factor at given milestones", make<Step>},
      {"cosine", "Cosine decay until the end of the run", make<Cosine>},
  };
  static constexpr Shelf<Rate> shelf("learning rate schedule", items);
  return shelf;
}

}  // namespace tacit
