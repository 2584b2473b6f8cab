#include "optimizers/lr_schedule.h"

#include <algorithm>
#include <cmath>
#include <numbers>
#include <utility>

namespace tacit {
namespace {

std::unique_ptr<LrSchedule> constant_lr(Args& args) {
  return std::make_unique<LrSchedule>(args,
                                      [](long /*step*/, long /*steps*/, long /*warmup*/) { return 1.0; });
}

std::unique_ptr<LrSchedule> halving_lr(Args& args) {
  const long every =
      args.integer("every", 1000, "Number of steps between halvings of the learning rate", at_least(1));
  return std::make_unique<LrSchedule>(args, [=](long step, long /*steps*/, long /*warmup*/) {
    const long decays = step / every;
    return std::pow(0.5, static_cast<double>(decays));
  });
}

std::unique_ptr<LrSchedule> step_lr(Args& args) {
  const auto milestones =
      args.number_list("milestones", required, "Steps at which the learning rate decays", at_least(0));
  const double factor =
      args.number("factor", 0.1, "Factor applied to the learning rate at each milestone", between(0, 1));
  return std::make_unique<LrSchedule>(args, [=](long step, long /*steps*/, long /*warmup*/) {
    const auto is_reached = [&](double milestone) { return milestone <= static_cast<double>(step); };
    return std::pow(factor, static_cast<double>(std::ranges::count_if(milestones, is_reached)));
  });
}

// Decays from the end of the warmup to the end of the run.
std::unique_ptr<LrSchedule> cosine_lr(Args& args) {
  const double end_factor =
      args.number("end_factor", 0, "Fraction of the peak learning rate at the end of the run", between(0, 1));
  return std::make_unique<LrSchedule>(args, [=](long step, long steps, long warmup) {
    const long length = std::max(1L, steps - warmup);
    const long elapsed = std::clamp(step - warmup, 0L, length);
    const double angle = std::numbers::pi * static_cast<double>(elapsed) / static_cast<double>(length);
    return end_factor + (1 - end_factor) * (1 + std::cos(angle)) / 2;
  });
}

}  // namespace

LrSchedule::LrSchedule(Args& args, Decay decay)
    : decay_(std::move(decay)),
      warmup_(args.integer("warmup", 0, "Number of linear warmup steps", at_least(0))),
      start_factor_(args.number(
          "start_factor", 0, "Fraction of the peak learning rate at the start of warmup", between(0, 1))) {}

double LrSchedule::factor(long step, long steps) const {
  const double decay = decay_(step, steps, warmup_);
  if (step >= warmup_) return decay;
  return (start_factor_ + (1 - start_factor_) * static_cast<double>(step) / static_cast<double>(warmup_)) *
         decay;
}

const Registry<LrSchedule>& lr_schedules() {
  static constexpr RegistryEntry<LrSchedule> items[] = {
      {"constant", "Constant learning rate", constant_lr},
      {"halving", "Halve the learning rate at a fixed interval", halving_lr},
      {"step", "Multiply the learning rate by a factor at given milestones", step_lr},
      {"cosine", "Cosine decay until the end of the run", cosine_lr},
  };
  static constexpr Registry<LrSchedule> registry("learning rate schedule", items);
  return registry;
}

}  // namespace tacit
