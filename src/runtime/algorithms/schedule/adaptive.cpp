#include "algorithms/schedule/adaptive.h"

#include <algorithm>
#include <cmath>
#include <optional>
#include <utility>

namespace tacit::schedule {
namespace {

// The initial period and its bounds.
struct PeriodBounds {
  long initial_period = 1, min_period = 1, max_period = 1;

  void parse_initial(Args& args, long default_value, const char* help = "Initial period in steps") {
    initial_period = args.integer("initial_period", default_value, help, between(1, 1e9));
  }
  // Must follow parse_initial().
  void parse_max(Args& args, long default_value) {
    max_period = args.integer("max_period", default_value, "Maximum period in steps", between(1, 1e9));
    if (initial_period > max_period) {
      fail("{}: initial_period must be at most max_period = {}, got {}; increase max_period", args.owner(),
           max_period, initial_period);
    }
  }
};

constexpr Range open_unit_interval{.low = 0, .high = 1, .low_open = true, .high_open = true};

// Requests an average once a period has passed since the previous one was due, and on the last step of the
// run.
class AdaptiveState : public ScheduleState {
 public:
  AdaptiveState(const Horizon& horizon, PeriodBounds periods)
      : periods_(periods), steps_(horizon.steps), period_(periods.initial_period) {}

  SyncAction at(long step) override {
    const long remaining = steps_ - (step + 1);  // negative if the length of the run is unknown
    const bool near_end = remaining > 0 && remaining < periods_.min_period;
    return remaining == 0 || (step - last_average_step_ >= period_ && !near_end) ? begin_period(step)
                                                                                 : SyncAction::none;
  }
  // Falls back to the initial period after three consecutive averages with unusable statistics.
  void on_average(const AverageStats& stats) final {
    constexpr long patience = 3;
    AverageStats adjusted = stats;
    adjusted.step = last_average_step_;
    const Choice choice = choose(adjusted);
    if (choice.usable) {
      unusable_count_ = 0;
      set_period(choice.period, choice.reason);
    } else if (++unusable_count_ >= patience) {
      set_period(static_cast<double>(periods_.initial_period),
                 {choice.reason.label, static_cast<double>(unusable_count_)});
    }
  }
  long period() const final { return period_; }
  Reason reason() const final { return reason_; }
  void serialize(Archive& archive) override {
    archive.scalar("period", period_);
    archive.scalar("last_average_step", last_average_step_);
    archive.scalar("unusable_count", unusable_count_);
  }

 protected:
  struct Choice {
    double period;  // rounded up and clamped by the caller
    Reason reason;
    bool usable = true;
  };
  // Chooses the next period. `stats.step` is the step at which the average was due, even if it completed
  // later.
  virtual Choice choose(const AverageStats& stats) = 0;
  [[nodiscard]] Choice keep_period() const { return {static_cast<double>(period_), reason_}; }
  [[nodiscard]] Choice unusable(std::string_view label) const {
    return {static_cast<double>(period_), {label}, false};
  }
  // Clamps before converting to an integer, because a ratio of losses can be infinite.
  void set_period(double period, Reason reason) {
    const auto next =
        static_cast<long>(std::clamp(std::ceil(period), static_cast<double>(periods_.min_period),
                                     static_cast<double>(periods_.max_period)));
    if (next != period_) reason_ = reason;
    period_ = next;
  }
  [[nodiscard]] long initial_period() const { return periods_.initial_period; }
  [[nodiscard]] long max_period() const { return periods_.max_period; }
  SyncAction begin_period(long step) {
    last_average_step_ = step;
    return SyncAction::parameters;
  }

 private:
  PeriodBounds periods_;
  long steps_;
  long period_;
  long last_average_step_ = -1;
  long unusable_count_ = 0;  // consecutive averages with unusable statistics
  Reason reason_{"schedule", 0};
};

bool usable_loss(double above_floor) {
  return std::isfinite(above_floor) && above_floor > 0;
}

double parse_loss_floor(Args& args) {
  return args.number("loss_floor", 0, "Known lower bound that is subtracted from the loss");
}

double parse_exponent(Args& args, double default_value) {
  return args.number("exponent", default_value,
                     "Exponent of the ratio of initial to current loss; 0 keeps the period constant",
                     between(0, 8));
}

// period = base * (initial loss / loss)^exponent. This uses the C library's pow, so nodes agree bitwise if
// they run the same build.
struct LossRule {
  PeriodBounds periods;
  double exponent = 0;
  double loss_floor = 0;   // subtracted from the loss; a loss at or below it is unusable
  bool compounds = false;  // whether the base is the previous period instead of the initial one
  // Steps during which the initial loss is smoothed and the period is fixed; nullopt selects the default.
  std::optional<long> warmup = 0;
};

class LossState final : public AdaptiveState {
 public:
  LossState(const Horizon& horizon, const LossRule& rule)
      : AdaptiveState(horizon, rule.periods),
        rule_(rule),
        warmup_(rule.warmup.value_or(default_warmup(horizon))) {}

  void serialize(Archive& archive) override {
    AdaptiveState::serialize(archive);
    archive.scalar("initial_loss", initial_loss_);
  }

 private:
  static long default_warmup(const Horizon& horizon) {
    const long epochs = 5 * horizon.steps_per_epoch;
    if (horizon.steps == 0) return epochs;
    return epochs == 0 ? horizon.steps / 20 : std::min(epochs, horizon.steps / 20);
  }

  Choice choose(const AverageStats& stats) override {
    const double loss = stats.loss - rule_.loss_floor;
    if (!usable_loss(loss)) return unusable("unusable loss");
    if (initial_loss_ == 0 || stats.step < warmup_) {
      initial_loss_ = initial_loss_ == 0 ? loss : (initial_loss_ + loss) / 2;
      return keep_period();
    }
    const long base = rule_.compounds ? period() : initial_period();
    return {std::pow(initial_loss_ / loss, rule_.exponent) * static_cast<double>(base),
            {"loss ratio", loss / initial_loss_}};
  }

  LossRule rule_;
  long warmup_;
  double initial_loss_ = 0;  // 0 until measured
};

// AdaComm (Wang and Joshi 2019): period = ceil(sqrt(F / F_0 * lr_0 / lr) * initial_period).
class AdaCommState final : public AdaptiveState {
 public:
  AdaCommState(const Horizon& horizon, PeriodBounds periods, double loss_floor)
      : AdaptiveState(horizon, periods), loss_floor_(loss_floor) {}

  void serialize(Archive& archive) override {
    AdaptiveState::serialize(archive);
    archive.scalar("initial_loss", initial_loss_);
    archive.scalar("initial_lr", initial_lr_);
  }

 private:
  // The initial loss and learning rate come from the same average. Averages with a zero learning rate are
  // ignored.
  Choice choose(const AverageStats& stats) override {
    const double loss = stats.loss - loss_floor_;
    if (!usable_loss(loss)) return unusable("unusable loss");
    if (!(stats.lr > 0)) return keep_period();
    if (initial_loss_ == 0) {
      initial_loss_ = loss;
      initial_lr_ = stats.lr;
      return keep_period();
    }
    const double ratio = loss / initial_loss_ * (initial_lr_ / stats.lr);
    if (!std::isfinite(ratio)) return unusable("unusable loss");
    return {std::sqrt(ratio) * static_cast<double>(initial_period()), {"loss ratio", loss / initial_loss_}};
  }

  double loss_floor_;
  double initial_loss_ = 0;  // 0 until measured
  double initial_lr_ = 0;
};

struct VarianceRule {
  PeriodBounds periods;
  double sampling = 0;  // fraction of the run
  double low = 0, high = 0;
  long warmup_epochs = 0;
};

// ADPSGD (Jiang and Agrawal 2020): keeps consensus distance / lr at its level from the sampling phase.
class VarianceState final : public AdaptiveState {
 public:
  VarianceState(const Horizon& horizon, const VarianceRule& rule)
      : AdaptiveState(horizon, rule.periods),
        rule_(rule),
        sampling_start_(rule.warmup_epochs * horizon.steps_per_epoch) {
    if (horizon.steps > 0) sampling_start_ = std::min(sampling_start_, horizon.steps / 4);
    sampling_end_ =
        sampling_start_ + static_cast<long>(std::ceil(rule.sampling * static_cast<double>(horizon.steps)));
    if (sampling_start_ > 0) set_period(1, {"first epoch", 0});
  }

  SyncAction at(long step) override {
    if (step == sampling_start_) set_period(static_cast<double>(initial_period()), {"end of first epoch", 0});
    return AdaptiveState::at(step);
  }
  void serialize(Archive& archive) override {
    AdaptiveState::serialize(archive);
    archive.scalar("target_distance_per_lr", target_);
    archive.scalar("distance_samples", num_samples_);
  }

 private:
  Choice choose(const AverageStats& stats) override {
    if (stats.step < sampling_start_ || !(stats.lr > 0)) return keep_period();
    // Rounding can make a zero distance slightly negative.
    const double distance = std::isnan(stats.consensus_distance) ? stats.consensus_distance
                                                                 : std::max(0.0, stats.consensus_distance);
    const double scaled = distance / stats.lr;
    if (!std::isfinite(scaled)) return unusable("unusable consensus distance");
    if (stats.step < sampling_end_) {
      target_ += (scaled - target_) / static_cast<double>(++num_samples_);
      return keep_period();
    }
    if (target_ == 0) return keep_period();
    const double ratio = scaled / target_;
    const double change = ratio < rule_.low ? 1 : ratio > rule_.high ? -1 : 0;
    return {static_cast<double>(period()) + change, {"consensus distance / target", ratio}};
  }

  VarianceRule rule_;
  long sampling_start_, sampling_end_;  // the period is 1 before this phase and adapts after it
  double target_ = 0;                   // mean of consensus distance / lr during the sampling phase
  long num_samples_ = 0;
};

// QSR (Gu et al. 2024): period = max(initial_period, floor((alpha / lr)^2)), or initial_period while the
// learning rate increases. The last average is at the end of the run.
class QsrState final : public AdaptiveState {
 public:
  QsrState(const Horizon& horizon, PeriodBounds periods, double alpha)
      : AdaptiveState(horizon, periods), alpha_(alpha) {}

 private:
  Choice choose(const AverageStats& stats) override {
    const double lr = stats.lr;
    if (lr > stats.previous_lr) return {static_cast<double>(initial_period()), {"lr increasing", lr}};
    // Infinite if lr is 0, which means the rest of the run.
    const double quadratic = std::floor(alpha_ / lr * (alpha_ / lr));
    return {std::max(static_cast<double>(initial_period()), quadratic), {"lr", lr}};
  }

  double alpha_;
};

// FDA (Theologitis et al. 2025): averages at a fixed period at first, to calibrate a drift threshold, and
// then whenever the drift exceeds it.
class FdaState final : public AdaptiveState {
 public:
  FdaState(const Horizon& horizon, PeriodBounds periods, double theta)
      : AdaptiveState(horizon, periods), theta_(theta) {
    if (theta > 0) set_period(static_cast<double>(max_period()), {"drift", 0});
  }

  SyncAction at(long step) override {
    const bool drifted = theta_ > 0 && bound_ > theta_;
    bound_ = 0;
    return drifted ? begin_period(step) : AdaptiveState::at(step);
  }
  void on_drift(double bound) override { bound_ = bound; }
  void serialize(Archive& archive) override {
    AdaptiveState::serialize(archive);
    archive.scalar("theta", theta_);
    archive.scalar("drift_bound", bound_);
    archive.scalar("distance_sum", sum_);
    archive.scalar("distance_samples", num_samples_);
  }

 private:
  Choice choose(const AverageStats& stats) override {
    constexpr long samples = 8;
    if (theta_ > 0) return keep_period();
    if (!std::isfinite(stats.consensus_distance)) return unusable("unusable consensus distance");
    sum_ += std::max(0.0, stats.consensus_distance);
    if (++num_samples_ < samples || sum_ == 0) return keep_period();
    theta_ = sum_ / static_cast<double>(num_samples_);
    return {static_cast<double>(max_period()), {"drift threshold", theta_}};
  }

  double theta_;      // 0 until calibrated
  double bound_ = 0;  // the most recently reported drift bound
  double sum_ = 0;
  long num_samples_ = 0;
};

struct BudgetRule {
  PeriodBounds periods;
  double wait_fraction = 0, max_drift = 0;
};

// Chooses the period from the network's speed, subject to a limit on drift.
//
// Waiting takes a fraction f of the time if period = wait time / compute time per step * (1 - f) / f. An
// asynchronous average stays in flight until the next one, so only the time beyond that counts as waiting.
class BudgetState final : public AdaptiveState {
 public:
  BudgetState(const Horizon& horizon, const BudgetRule& rule)
      : AdaptiveState(horizon, rule.periods), rule_(rule) {}

  long in_flight_steps(long delay) const override { return std::max(delay, period()); }

  void serialize(Archive& archive) override {
    AdaptiveState::serialize(archive);
    archive.scalar("budget.period", budget_period_);
    archive.scalar("budget.baseline_distance", baseline_);
    archive.scalar("budget.peak_lr", peak_lr_);  // prefixed because the node stores its own peak
    archive.scalar("budget.has_waited", has_waited_);
  }

 private:
  Choice choose(const AverageStats& stats) override {
    if (!(stats.compute_s > 0)) return keep_period();  // no timings yet
    const double distance_per_lr = std::max(0.0, stats.consensus_distance) / stats.lr;
    if (baseline_ == 0 && std::isfinite(distance_per_lr)) baseline_ = distance_per_lr / stats.lr;
    peak_lr_ = std::max(peak_lr_, stats.lr);
    const double baseline = baseline_ * peak_lr_;  // discounts growth due to learning rate warmup
    if (!std::exchange(has_waited_, true)) return keep_period();  // these timings predate the first average
    const double ratio = stats.wait_s / stats.compute_s, current = static_cast<double>(period());
    const double candidate = budget_period(ratio, static_cast<double>(stats.in_flight_steps));
    // Averaging with the previous value smooths out a single slow round.
    budget_period_ = budget_period_ == 0 ? candidate : (budget_period_ + candidate) / 2;
    // The distance grows linearly or quadratically with the period. The square root converges in both cases.
    const double drift_period = std::sqrt(rule_.max_drift * baseline / distance_per_lr) * current;
    if (distance_per_lr > 0 && drift_period < budget_period_)
      return {drift_period, {"consensus distance / initial", distance_per_lr / baseline}};
    return {budget_period_, {"wait fraction", ratio / (ratio + current)}};
  }
  // Returns the period that meets the budget, given the wait and in-flight times in steps. If an asynchronous
  // round caused little waiting, its slack is unknown, so a 25% shorter period is tried.
  [[nodiscard]] double budget_period(double wait_steps, double in_flight_steps) const {
    constexpr double shrink_factor = 0.75;
    if (in_flight_steps == 0) return wait_steps * (1 - rule_.wait_fraction) / rule_.wait_fraction;
    return wait_steps < rule_.wait_fraction * in_flight_steps
               ? shrink_factor * in_flight_steps
               : (in_flight_steps + wait_steps) * (1 - rule_.wait_fraction);
  }

  BudgetRule rule_;
  double budget_period_ = 0, baseline_ = 0, peak_lr_ = 0;
  bool has_waited_ = false;  // whether an average has been waited for
};

}  // namespace

// Adaptive LUPA-SGD (Haddadpour et al. 2019): period = ceil((F_0 / F)^(1/3) * initial_period).
std::unique_ptr<Schedule> lupa(Args& args) {
  LossRule rule;
  rule.periods.parse_initial(args, 91);
  rule.exponent = parse_exponent(args, 1.0 / 3);
  rule.periods.parse_max(args, 1000);
  rule.loss_floor = parse_loss_floor(args);
  return make_schedule<LossState>({.is_adaptive = true, .wants_loss = true}, rule);
}

// Gossip-AGA (Chen et al. 2021, eq. 9): period = ceil((F_0 / F)^(1/4) * initial_period).
std::unique_ptr<Schedule> aga(Args& args) {
  LossRule rule;
  rule.periods.parse_initial(args, 4);
  rule.exponent = parse_exponent(args, 0.25);
  rule.compounds =
      args.choice("base", {"first", "previous"}, "Period that the loss ratio multiplies") == "previous";
  rule.periods.parse_max(args, 64);
  rule.warmup =
      args.integer("warmup", 0,
                   "Steps during which the period is fixed and the initial loss is smoothed; 0 means 5 "
                   "epochs, or 5% of the run if that is shorter or the task has no epochs",
                   between(0, 1e15));
  if (rule.warmup == 0) rule.warmup.reset();
  const std::string loss =
      args.choice("loss", {"mean", "batch"},
                  "Whether to use the mean loss since the previous average or the loss of the last batch");
  rule.loss_floor = parse_loss_floor(args);
  auto schedule = make_schedule<LossState>({.is_adaptive = true, .wants_loss = true}, rule);
  schedule->wants_last_loss = loss == "batch";
  schedule->needs_run_length_or_epochs = !rule.warmup;
  return schedule;
}

std::unique_ptr<Schedule> adacomm(Args& args) {
  PeriodBounds periods;
  periods.parse_initial(args, 16);
  periods.parse_max(args, 64);
  const double loss_floor = parse_loss_floor(args);
  return make_schedule<AdaCommState>({.is_adaptive = true, .wants_loss = true}, periods, loss_floor);
}

std::unique_ptr<Schedule> variance(Args& args) {
  VarianceRule rule;
  rule.periods.parse_initial(args, 4, "Period in steps during the sampling phase");
  rule.sampling =
      args.number("sampling", 0.25, "Fraction of the run in which the target consensus distance is sampled",
                  open_unit_interval);
  rule.low = args.number("low", 0.7, "Fraction of the target below which the period grows by 1",
                         positive_fraction());
  rule.high =
      args.number("high", 1.3, "Multiple of the target above which the period shrinks by 1", at_least(1));
  rule.warmup_epochs = args.integer("first_epoch", 1,
                                    "Initial epochs that average at every step, limited to a quarter of the "
                                    "run; ignored if the task has no epochs",
                                    between(0, 1e6));
  rule.periods.parse_max(args, 1000);
  return make_schedule<VarianceState>(
      {.is_adaptive = true, .wants_consensus_distance = true, .needs_run_length = true}, rule);
}

std::unique_ptr<Schedule> qsr(Args& args) {
  const double alpha =
      args.number("alpha", required, "Growth coefficient: the period is (alpha / lr)^2", greater_than(0));
  PeriodBounds periods;
  periods.parse_initial(args, 4, "Initial and minimum period in steps");
  periods.min_period = periods.initial_period;
  periods.parse_max(args, 1'000'000'000);
  return make_schedule<QsrState>({.min_period = periods.min_period}, periods, alpha);
}

std::unique_ptr<Schedule> fda(Args& args) {
  const double theta =
      args.number("theta", 0,
                  "Consensus distance (mean of |x_i - mean x|^2) that triggers an average; 0 uses "
                  "its mean over the first eight periods",
                  at_least(0));
  PeriodBounds periods;
  periods.parse_initial(args, 16, "Period in steps while theta is calibrated");
  periods.parse_max(args, 1000);
  return make_schedule<FdaState>({.is_adaptive = true, .wants_consensus_distance = true, .wants_drift = true},
                                 periods, theta);
}

std::unique_ptr<Schedule> budget(Args& args) {
  BudgetRule rule;
  PeriodBounds& periods = rule.periods;
  rule.wait_fraction = args.number(
      "wait_fraction", 0.1, "Target fraction of the time spent waiting for averages", open_unit_interval);
  periods.parse_initial(args, 4);
  rule.max_drift = args.number(
      "drift", 16, "Maximum of consensus distance / lr, as a multiple of its value in the first period",
      greater_than(0));
  periods.min_period = args.integer(
      "min_period", 1, "Minimum period in steps; must be large enough for `delay`", between(1, 1e9));
  if (periods.min_period > periods.initial_period) {
    fail("budget: initial_period must be at least min_period = {}, got {}", periods.min_period,
         periods.initial_period);
  }
  periods.parse_max(args, 1000);
  auto schedule = make_schedule<BudgetState>(
      {.is_adaptive = true, .wants_consensus_distance = true, .wants_times = true}, rule);
  schedule->min_period = periods.min_period;
  return schedule;
}

}  // namespace tacit::schedule
