#include "algorithms/optimizer/lr_schedule.h"

#include <algorithm>
#include <cmath>
#include <numbers>
#include <vector>

namespace tacit {
namespace rate {
namespace {

// A linear warmup from `start_factor` to 1, available in every schedule.
class LinearWarmup {
 public:
  explicit LinearWarmup(Args& args)
      : steps_(args.integer("warmup", 0, "Number of linear warmup steps", at_least(0))),
        start_factor_(args.number(
            "start_factor", 0, "Fraction of the peak learning rate at the start of warmup", between(0, 1))) {}

  [[nodiscard]] long steps() const { return steps_; }
  [[nodiscard]] double factor(long step) const {
    if (step >= steps_) return 1;
    return start_factor_ + (1 - start_factor_) * static_cast<double>(step) / static_cast<double>(steps_);
  }

 private:
  long steps_;
  double start_factor_;
};

class Constant final : public LrSchedule {
 public:
  explicit Constant(Args& args) : warmup_(args) {}

  double factor(long step, long /*steps*/) const override { return warmup_.factor(step); }

 private:
  LinearWarmup warmup_;
};

class Halving final : public LrSchedule {
 public:
  explicit Halving(Args& args)
      : every_(args.integer("every", 1000, "Number of steps between halvings of the learning rate",
                            at_least(1))),
        warmup_(args) {}

  double factor(long step, long /*steps*/) const override {
    const long decays = step / every_;
    return warmup_.factor(step) * std::pow(0.5, static_cast<double>(decays));
  }

 private:
  long every_;
  LinearWarmup warmup_;
};

class Step final : public LrSchedule {
 public:
  explicit Step(Args& args)
      : milestones_(
            args.number_list("milestones", required, "Steps at which the learning rate decays", at_least(0))),
        factor_(args.number("factor", 0.1, "Factor applied to the learning rate at each milestone",
                            between(0, 1))),
        warmup_(args) {}

  double factor(long step, long /*steps*/) const override {
    const auto decays = std::count_if(milestones_.begin(), milestones_.end(), [&](double milestone) {
      return milestone <= static_cast<double>(step);
    });
    return warmup_.factor(step) * std::pow(factor_, static_cast<double>(decays));
  }

 private:
  std::vector<double> milestones_;
  double factor_;
  LinearWarmup warmup_;
};

// Cosine decay from the end of the warmup to the end of the run.
class Cosine final : public LrSchedule {
 public:
  explicit Cosine(Args& args)
      : end_factor_(args.number("end_factor", 0, "Fraction of the peak learning rate at the end of the run",
                                between(0, 1))),
        warmup_(args) {}

  double factor(long step, long steps) const override {
    const long length = std::max(1L, steps - warmup_.steps());
    const long elapsed = std::clamp(step - warmup_.steps(), 0L, length);
    const double angle = std::numbers::pi * static_cast<double>(elapsed) / static_cast<double>(length);
    return warmup_.factor(step) * (end_factor_ + (1 - end_factor_) * (1 + std::cos(angle)) / 2);
  }

 private:
  double end_factor_;
  LinearWarmup warmup_;
};

}  // namespace
}  // namespace rate

const Registry<LrSchedule>& lr_schedules() {
  using namespace rate;
  static constexpr RegistryEntry<LrSchedule> items[] = {
      {"constant", "Constant learning rate", make<Constant>},
      {"halving", "Halve the learning rate at a fixed interval", make<Halving>},
      {"step", "Multiply the learning rate by a factor at given milestones", make<Step>},
      {"cosine", "Cosine decay until the end of the run", make<Cosine>},
  };
  static constexpr Registry<LrSchedule> registry("learning rate schedule", items);
  return registry;
}

}  // namespace tacit
