#include "algorithms/schedule/schedule.h"

#include <algorithm>
#include <cmath>
#include <utility>
#include <vector>

#include "algorithms/schedule/adaptive.h"
#include "algorithms/schedule/period_rule.h"

namespace tacit {
namespace schedule {
namespace {

// Averages at a fixed period, or never if it is 0.
class EveryState final : public ScheduleState {
 public:
  EveryState(const Horizon& /*horizon*/, long period) : period_(period) {}

  SyncAction at(long step) override {
    return period_ > 0 && (step + 1) % period_ == 0 ? SyncAction::parameters : SyncAction::none;
  }
  long period() const override { return period_; }

 private:
  long period_;
};

std::unique_ptr<ScheduleConfig> never(Args& /*args*/) {
  return make_schedule<EveryState>({.averages_parameters = false}, 0L);
}

std::unique_ptr<ScheduleConfig> every(Args& args) {
  const long period =
      args.integer("period", required, "Number of steps between global averages", at_least(1));
  return make_schedule<EveryState>({.min_period = period}, period);
}

// LUPA-SGD (Haddadpour et al. 2019, Theorem 1): period = T^(2/3) / (nodes * batch size)^(1/3).
std::unique_ptr<ScheduleConfig> lupa_fixed(Args& args) {
  // All nodes need the same value, but their batches may differ, and tacit does not see those of a script.
  const double batch = args.number(
      "batch", required, "Batch size per node, as in the method lupa-fixed(batch=128)", at_least(1));
  const double scale =
      args.number("scale", 1, "Constant factor of the bound", {.low = 0, .high = 1e6, .low_open = true});
  auto schedule = std::make_unique<ScheduleConfig>(ScheduleConfig{.needs_run_length = true});
  schedule->start = [=](const Horizon& horizon) {
    const auto steps = static_cast<double>(horizon.steps);
    const long period = std::lround(scale * std::cbrt(steps * steps / (horizon.nodes * batch)));
    return std::make_unique<EveryState>(horizon, std::max(1L, period));
  };
  return schedule;
}

// The next schedule counts its steps from the end of the warmup.
class WarmupState final : public ScheduleState {
 public:
  WarmupState(Horizon horizon, long steps, const ScheduleConfig& then) : steps_(steps) {
    horizon.steps = std::max(0L, horizon.steps - steps);
    then_ = then.start(horizon);
  }

  SyncAction at(long step) override {
    return step < steps_ ? SyncAction::gradients : then_->at(step - steps_);
  }
  void on_average(const AverageStats& stats) override {
    AverageStats shifted = stats;
    shifted.step -= steps_;
    then_->on_average(shifted);
  }
  void on_drift(double bound) override { then_->on_drift(bound); }
  long period() const override { return then_->period(); }
  long in_flight_steps(long delay) const override { return then_->in_flight_steps(delay); }
  Reason reason() const override { return then_->reason(); }
  void serialize(Archive& archive) override { then_->serialize(archive); }

 private:
  long steps_;
  std::unique_ptr<ScheduleState> then_;
};

std::unique_ptr<ScheduleConfig> warmup(Args& args) {
  const long steps =
      args.integer("steps", required, "Number of initial steps that average gradients", at_least(0));
  const auto then = schedules().make(args.policy("then", "every(16)", "Schedule to use after the warmup"));
  if (then->adapts_to_link) fail("warmup: `then` cannot be auto, which decides when to average gradients");
  auto schedule = make_schedule<WarmupState>(*then, steps, *then);
  if (steps > 0) schedule->averages_gradients = true;
  return schedule;
}

// LUPA-SGD (Haddadpour et al. 2019): period i is initial_period * (1 + i * growth). The cumulative sums are
// rounded, so errors do not accumulate.
class GrowingState final : public ScheduleState {
 public:
  GrowingState(const Horizon& horizon, long initial_period, double growth, long rounds) {
    const long steps = horizon.steps;
    if (growth == 0 && rounds > 1) {
      // Solves sum over i < rounds of initial_period * (1 + i * growth) = steps for a nonnegative growth.
      const double constant = static_cast<double>(initial_period) * static_cast<double>(rounds);
      growth =
          std::max(0.0, 2 * (static_cast<double>(steps) / constant - 1) / static_cast<double>(rounds - 1));
    }
    // The last period extends to the end of the run and absorbs a remainder shorter than the initial period.
    double sum = 0;
    for (long i = 0; i < rounds; ++i) {
      sum += static_cast<double>(initial_period) * (1 + static_cast<double>(i) * growth);
      const long end = std::lround(sum);
      const bool is_last = steps > 0 && (i + 1 == rounds || steps - end < initial_period);
      ends_.push_back(is_last ? steps : end);
      if (is_last) break;
    }
  }

  SyncAction at(long step) override {
    while (round_ < ends_.size() && ends_[round_] <= step) ++round_;
    const bool round_ends =
        round_ < ends_.size() ? ends_[round_] == step + 1 : (step + 1 - ends_.back()) % period() == 0;
    return round_ends ? SyncAction::parameters : SyncAction::none;
  }
  // Training beyond the planned end keeps the last period.
  long period() const override {
    const std::size_t round = std::min(round_, ends_.size() - 1);
    return ends_[round] - (round == 0 ? 0 : ends_[round - 1]);
  }
  Reason reason() const override { return {"round", static_cast<double>(round_)}; }
  void serialize(Archive& archive) override { archive.scalar("round", round_); }

 private:
  std::vector<long> ends_;  // the step count after which each round ends
  std::size_t round_ = 0;
};

std::unique_ptr<ScheduleConfig> growing(Args& args) {
  const long initial_period = args.integer("initial_period", 91, "Initial period in steps", between(1, 1e9));
  const double growth =
      args.number("growth", 0,
                  "Increase per period, as a multiple of the initial period; 0 chooses it so that "
                  "the rounds fill the run",
                  between(0, 1e3));
  const long rounds = args.integer(
      "rounds", 10, "Number of global averages; the last is at the end of the run", between(1, 1e3));
  return make_schedule<GrowingState>({.min_period = initial_period, .needs_run_length = true}, initial_period,
                                     growth, rounds);
}

// A piecewise constant period, which can replay the decisions of an adaptive schedule.
class StagesState final : public ScheduleState {
 public:
  StagesState(const Horizon& /*horizon*/, std::vector<double> steps, std::vector<double> periods)
      : steps_(std::move(steps)), periods_(std::move(periods)) {}

  SyncAction at(long step) override {
    while (stage_ + 1 < steps_.size() && static_cast<double>(step) >= steps_[stage_ + 1]) ++stage_;
    if (step - last_average_step_ < period()) return SyncAction::none;
    last_average_step_ = step;
    return SyncAction::parameters;
  }
  long period() const override { return static_cast<long>(periods_[stage_]); }
  void serialize(Archive& archive) override {
    archive.scalar("last_average_step", last_average_step_);
    archive.scalar("stage", stage_);
  }

 private:
  std::vector<double> steps_, periods_;
  std::size_t stage_ = 0;
  long last_average_step_ = -1;
};

std::unique_ptr<ScheduleConfig> stages(Args& args) {
  const auto steps = args.number_list("steps", std::vector<double>{0},
                                      "First step of each stage, starting with 0", at_least(0));
  const auto periods =
      args.number_list("periods", std::vector<double>{16}, "Period of each stage in steps", at_least(1));
  const bool increasing = std::ranges::adjacent_find(steps, std::greater_equal<>()) == steps.end();
  if (steps.size() != periods.size() || steps.empty() || steps.front() != 0 || !increasing) {
    fail(
        "stages: steps must start at 0, increase, and have the same length as periods, got lengths {} and "
        "{}; write stages(steps=[0, 1000], periods=[4, 16])",
        steps.size(), periods.size());
  }
  const auto min_period = static_cast<long>(std::ranges::min(periods));
  return make_schedule<StagesState>({.min_period = min_period}, steps, periods);
}

}  // namespace
}  // namespace schedule

const Registry<ScheduleConfig>& schedules() {
  using namespace schedule;
  static constexpr RegistryEntry<ScheduleConfig> items[] = {
      {"never", "No global averaging", never},
      {"every", "Global averaging with a fixed period", every},
      {"warmup", "Gradient averaging at first, then another schedule", warmup},
      {"lupa_fixed", "The fixed period steps^(2/3) / (nodes * batch)^(1/3) (LUPA-SGD)", lupa_fixed},
      {"growing", "Linearly growing periods that fill the run (LUPA-SGD)", growing},
      {"lupa", "The period grows as the loss decreases, with exponent 1/3 (adaptive LUPA-SGD)", lupa},
      {"aga", "The period grows as the loss decreases, with exponent 1/4 (Gossip-AGA)", aga},
      {"variance", "The period adapts to keep the consensus distance at a sampled level (ADPSGD)", variance},
      {"adacomm", "The period shrinks as the loss decreases, with exponent 1/2 (AdaComm)", adacomm},
      {"qsr", "The period grows with the inverse square of the learning rate (QSR)", qsr},
      {"fda", "Global averaging whenever the drift exceeds a threshold (FDA)", fda},
      {"budget", "The period adapts to limit the fraction of time spent waiting for averages", budget},
      {"auto", "Parallel SGD on a fast link; otherwise the period and message size that fit the link",
       make_auto},
      {"stages", "A given period for each range of steps", stages},
  };
  static constexpr Registry<ScheduleConfig> registry("schedule", items, make_extension_rule);
  return registry;
}

}  // namespace tacit
