#include "algorithms/schedule/adaptive.h"

#include <algorithm>
#include <cmath>
#include <optional>
#include <utility>

#include "algorithms/schedule/period_rule.h"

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

// A rule whose periods stay within bounds, and which tolerates statistics that it cannot use.
class BoundedRule : public PeriodRule {
 public:
  explicit BoundedRule(PeriodBounds periods) : periods_(periods) {}

  long start(const Run& /*run*/) override { return periods_.initial_period; }
  // Falls back to the initial period after three consecutive averages with unusable statistics.
  Decision next(const Average& average) final {
    constexpr long patience = 3;
    std::optional<Decision> decision = choose(average);
    unusable_count_ = decision ? 0 : unusable_count_ + 1;
    if (!decision) {
      const long period = unusable_count_ >= patience ? periods_.initial_period : average.period;
      return {static_cast<double>(period), needs().loss ? "unusable loss" : "unusable consensus distance",
              static_cast<double>(unusable_count_)};
    }
    decision->period = std::clamp(decision->period, static_cast<double>(periods_.min_period), max_period());
    return *decision;
  }
  void serialize(extension::State& state) override { state.scalar("unusable_count", unusable_count_); }

 protected:
  // Returns the next period, which may be out of bounds or infinite, or nullopt for unusable statistics.
  virtual std::optional<Decision> choose(const Average& average) = 0;
  static Decision keep_period(const Average& average) { return static_cast<double>(average.period); }
  [[nodiscard]] double initial_period() const { return static_cast<double>(periods_.initial_period); }
  [[nodiscard]] double max_period() const { return static_cast<double>(periods_.max_period); }

 private:
  PeriodBounds periods_;
  std::int64_t unusable_count_ = 0;  // consecutive averages with unusable statistics
};

// Returns the schedule of a rule that is constructed from `settings`.
template <class Rule, class State = RuleState, class... Settings>
std::unique_ptr<ScheduleConfig> schedule_of(PeriodBounds periods, Settings... settings) {
  return make_rule_schedule<State>([=] { return std::make_unique<Rule>(periods, settings...); },
                                   periods.min_period);
}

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

struct LossSettings {
  double exponent = 0;
  double loss_floor = 0;   // subtracted from the loss; a loss at or below it is unusable
  bool compounds = false;  // whether the base is the previous period instead of the initial one
  // Steps during which the initial loss is smoothed and the period is fixed; nullopt selects the default.
  std::optional<long> warmup = 0;
};

// Gossip-AGA (Chen et al. 2021, eq. 9) and adaptive LUPA-SGD: period = base * (initial loss / loss)^exponent.
// This uses the C library's pow, so nodes agree bitwise if they run the same build.
class LossRule final : public BoundedRule {
 public:
  LossRule(PeriodBounds periods, const LossSettings& settings) : BoundedRule(periods), settings_(settings) {}

  long start(const Run& run) override {
    warmup_ = settings_.warmup.value_or(default_warmup(run));
    return BoundedRule::start(run);
  }
  void serialize(extension::State& state) override {
    BoundedRule::serialize(state);
    state.scalar("initial_loss", initial_loss_);
  }

 private:
  static long default_warmup(const Run& run) {
    const long epochs = 5 * run.steps_per_epoch;
    if (run.steps == 0) return epochs;
    return epochs == 0 ? run.steps / 20 : std::min(epochs, run.steps / 20);
  }

  std::optional<Decision> choose(const Average& average) override {
    const double loss = average.loss - settings_.loss_floor;
    if (!usable_loss(loss)) return std::nullopt;
    if (initial_loss_ == 0 || average.step < warmup_) {
      initial_loss_ = initial_loss_ == 0 ? loss : (initial_loss_ + loss) / 2;
      return keep_period(average);
    }
    const double base = settings_.compounds ? static_cast<double>(average.period) : initial_period();
    return Decision(std::pow(initial_loss_ / loss, settings_.exponent) * base, "loss ratio",
                    loss / initial_loss_);
  }

  LossSettings settings_;
  long warmup_ = 0;
  double initial_loss_ = 0;  // 0 until measured
};

// AdaComm (Wang and Joshi 2019): period = ceil(sqrt(F / F_0 * lr_0 / lr) * initial_period).
class AdaCommRule final : public BoundedRule {
 public:
  AdaCommRule(PeriodBounds periods, double loss_floor) : BoundedRule(periods), loss_floor_(loss_floor) {}

  void serialize(extension::State& state) override {
    BoundedRule::serialize(state);
    state.scalar("initial_loss", initial_loss_);
    state.scalar("initial_lr", initial_lr_);
  }

 private:
  // The initial loss and learning rate come from the same average. Averages with a zero learning rate are
  // ignored.
  std::optional<Decision> choose(const Average& average) override {
    const double loss = average.loss - loss_floor_;
    if (!usable_loss(loss)) return std::nullopt;
    if (!(average.lr > 0)) return keep_period(average);
    if (initial_loss_ == 0) {
      initial_loss_ = loss;
      initial_lr_ = average.lr;
      return keep_period(average);
    }
    const double ratio = loss / initial_loss_ * (initial_lr_ / average.lr);
    if (!std::isfinite(ratio)) return std::nullopt;
    return Decision(std::sqrt(ratio) * initial_period(), "loss ratio", loss / initial_loss_);
  }

  double loss_floor_;
  double initial_loss_ = 0;  // 0 until measured
  double initial_lr_ = 0;
};

struct VarianceSettings {
  double sampling = 0;  // fraction of the run
  double low = 0, high = 0;
  long warmup_epochs = 0;
};

// ADPSGD (Jiang and Agrawal 2020): keeps consensus distance / lr at its level from the sampling phase.
class VarianceRule final : public BoundedRule {
 public:
  VarianceRule(PeriodBounds periods, const VarianceSettings& settings)
      : BoundedRule(periods), settings_(settings) {}

  Needs needs() const override { return {.loss = false, .consensus_distance = true, .run_length = true}; }
  long start(const Run& run) override {
    sampling_start_ = settings_.warmup_epochs * run.steps_per_epoch;
    if (run.steps > 0) sampling_start_ = std::min(sampling_start_, run.steps / 4);
    sampling_end_ =
        sampling_start_ + static_cast<long>(std::ceil(settings_.sampling * static_cast<double>(run.steps)));
    return BoundedRule::start(run);
  }
  long synchronous_steps() const override { return sampling_start_; }
  void serialize(extension::State& state) override {
    BoundedRule::serialize(state);
    state.scalar("target_distance_per_lr", target_);
    state.scalar("distance_samples", num_samples_);
  }

 private:
  std::optional<Decision> choose(const Average& average) override {
    if (!(average.lr > 0)) return keep_period(average);
    if (std::isnan(average.consensus_distance)) return std::nullopt;
    // Rounding can make a zero distance slightly negative.
    const double scaled = std::max(0.0, average.consensus_distance) / average.lr;
    if (!std::isfinite(scaled)) return std::nullopt;
    if (average.step < sampling_end_) {
      ++num_samples_;
      target_ += (scaled - target_) / static_cast<double>(num_samples_);
      return keep_period(average);
    }
    if (target_ == 0) return keep_period(average);
    const double ratio = scaled / target_;
    long period = average.period;
    if (ratio < settings_.low) ++period;
    if (ratio > settings_.high) --period;
    return Decision(static_cast<double>(period), "consensus distance / target", ratio);
  }

  VarianceSettings settings_;
  long sampling_start_ = 0, sampling_end_ = 0;  // the period is 1 before this phase and adapts after it
  double target_ = 0;                           // mean of consensus distance / lr during the sampling phase
  std::int64_t num_samples_ = 0;
};

// QSR (Gu et al. 2024): period = max(initial_period, floor((alpha / lr)^2)), or initial_period while the
// learning rate increases.
class QsrRule final : public BoundedRule {
 public:
  QsrRule(PeriodBounds periods, double alpha) : BoundedRule(periods), alpha_(alpha) {}

  Needs needs() const override { return {.loss = false}; }

 private:
  std::optional<Decision> choose(const Average& average) override {
    const double lr = average.lr;
    if (lr > average.previous_lr) return Decision(initial_period(), "lr increasing", lr);
    // Infinite if lr is 0, which means the rest of the run.
    const double quadratic = std::floor(alpha_ / lr * (alpha_ / lr));
    return Decision(std::max(initial_period(), quadratic), "lr", lr);
  }

  double alpha_;
};

// FDA (Theologitis et al. 2025): averages at a fixed period at first, to calibrate a drift threshold, and
// then whenever the drift exceeds it.
class FdaRule final : public BoundedRule {
 public:
  FdaRule(PeriodBounds periods, double theta) : BoundedRule(periods), theta_(theta) {}

  [[nodiscard]] double theta() const { return theta_; }

  Needs needs() const override { return {.loss = false, .consensus_distance = true}; }
  long start(const Run& run) override {
    return theta_ > 0 ? std::lround(max_period()) : BoundedRule::start(run);
  }
  void serialize(extension::State& state) override {
    BoundedRule::serialize(state);
    state.scalar("theta", theta_);
    state.scalar("distance_sum", sum_);
    state.scalar("distance_samples", num_samples_);
  }

 private:
  std::optional<Decision> choose(const Average& average) override {
    constexpr long samples = 8;
    if (theta_ > 0) return keep_period(average);
    if (!std::isfinite(average.consensus_distance)) return std::nullopt;
    sum_ += std::max(0.0, average.consensus_distance);
    ++num_samples_;
    if (num_samples_ < samples || sum_ == 0) return keep_period(average);
    theta_ = sum_ / static_cast<double>(num_samples_);
    return Decision(max_period(), "drift threshold", theta_);
  }

  double theta_;  // 0 until calibrated
  double sum_ = 0;
  std::int64_t num_samples_ = 0;
};

// Ends a period of an FdaRule early if the drift exceeds its threshold.
class FdaState final : public RuleState {
 public:
  using RuleState::RuleState;

  SyncAction at(long step) override {
    const double theta = dynamic_cast<const FdaRule&>(rule()).theta();
    const bool drifted = theta > 0 && bound_ > theta;
    bound_ = 0;
    return drifted ? begin_period(step) : RuleState::at(step);
  }
  void on_drift(double bound) override { bound_ = bound; }
  void serialize(Archive& archive) override {
    RuleState::serialize(archive);
    archive.scalar("drift_bound", bound_);
  }

 private:
  double bound_ = 0;  // the most recently reported drift bound
};

struct BudgetSettings {
  double wait_fraction = 0, max_drift = 0;
};

// Chooses the period from the network's speed, subject to a limit on drift.
//
// Waiting takes a fraction f of the time if period = wait time / compute time per step * (1 - f) / f. An
// asynchronous average stays in flight until the next one, so only the time beyond that counts as waiting.
class BudgetRule final : public BoundedRule {
 public:
  BudgetRule(PeriodBounds periods, const BudgetSettings& settings)
      : BoundedRule(periods), settings_(settings) {}

  Needs needs() const override { return {.loss = false, .consensus_distance = true, .times = true}; }
  void serialize(extension::State& state) override {
    BoundedRule::serialize(state);
    state.scalar("budget.period", budget_period_);
    state.scalar("budget.baseline_distance", baseline_);
    state.scalar("budget.peak_lr", peak_lr_);  // prefixed because the node stores its own peak
    state.scalar("budget.has_waited", has_waited_);
  }

 private:
  std::optional<Decision> choose(const Average& average) override {
    if (!(average.compute_s > 0)) return keep_period(average);  // no timings yet
    const double distance_per_lr = std::max(0.0, average.consensus_distance) / average.lr;
    if (baseline_ == 0 && std::isfinite(distance_per_lr)) baseline_ = distance_per_lr / average.lr;
    peak_lr_ = std::max(peak_lr_, average.lr);
    const double baseline = baseline_ * peak_lr_;  // discounts growth due to learning rate warmup
    if (std::exchange(has_waited_, 1) == 0) return keep_period(average);  // the timings predate any average
    const double ratio = average.wait_s / average.compute_s, current = static_cast<double>(average.period);
    const double candidate = budget_period(ratio, static_cast<double>(average.in_flight_steps));
    // Averaging with the previous value smooths out a single slow round.
    budget_period_ = budget_period_ == 0 ? candidate : (budget_period_ + candidate) / 2;
    // The distance grows linearly or quadratically with the period. The square root converges in both cases.
    const double drift_period = std::sqrt(settings_.max_drift * baseline / distance_per_lr) * current;
    if (distance_per_lr > 0 && drift_period < budget_period_)
      return Decision(drift_period, "consensus distance / initial", distance_per_lr / baseline);
    return Decision(budget_period_, "wait fraction", ratio / (ratio + current));
  }
  // Returns the period that meets the budget, given the wait and in-flight times in steps. If an asynchronous
  // round caused little waiting, its slack is unknown, so a 25% shorter period is tried.
  [[nodiscard]] double budget_period(double wait_steps, double in_flight_steps) const {
    constexpr double shrink_factor = 0.75;
    const double fraction = settings_.wait_fraction;
    if (in_flight_steps == 0) return wait_steps * (1 - fraction) / fraction;
    return wait_steps < fraction * in_flight_steps ? shrink_factor * in_flight_steps
                                                   : (in_flight_steps + wait_steps) * (1 - fraction);
  }

  BudgetSettings settings_;
  double budget_period_ = 0, baseline_ = 0, peak_lr_ = 0;
  std::int64_t has_waited_ = 0;  // 1 once an average has been waited for
};

// Keeps an asynchronous average in flight for the whole period.
class BudgetState final : public RuleState {
 public:
  using RuleState::RuleState;

  long in_flight_steps(long delay) const override { return std::max(delay, period()); }
};

}  // namespace

// Adaptive LUPA-SGD (Haddadpour et al. 2019): period = ceil((F_0 / F)^(1/3) * initial_period).
std::unique_ptr<ScheduleConfig> lupa(Args& args) {
  PeriodBounds periods;
  LossSettings settings;
  periods.parse_initial(args, 91);
  settings.exponent = parse_exponent(args, 1.0 / 3);
  periods.parse_max(args, 1000);
  settings.loss_floor = parse_loss_floor(args);
  return schedule_of<LossRule>(periods, settings);
}

// Gossip-AGA (Chen et al. 2021, eq. 9): period = ceil((F_0 / F)^(1/4) * initial_period).
std::unique_ptr<ScheduleConfig> aga(Args& args) {
  PeriodBounds periods;
  LossSettings settings;
  periods.parse_initial(args, 4);
  settings.exponent = parse_exponent(args, 0.25);
  settings.compounds =
      args.choice("base", {"first", "previous"}, "Period that the loss ratio multiplies") == "previous";
  periods.parse_max(args, 64);
  settings.warmup =
      args.integer("warmup", 0,
                   "Steps during which the period is fixed and the initial loss is smoothed; 0 means 5 "
                   "epochs, or 5% of the run if that is shorter or the task has no epochs",
                   between(0, 1e15));
  if (settings.warmup == 0) settings.warmup.reset();
  const std::string loss =
      args.choice("loss", {"mean", "batch"},
                  "Whether to use the mean loss since the previous average or the loss of the last batch");
  settings.loss_floor = parse_loss_floor(args);
  auto schedule = schedule_of<LossRule>(periods, settings);
  schedule->wants_last_loss = loss == "batch";
  schedule->needs_run_length_or_epochs = !settings.warmup;
  return schedule;
}

std::unique_ptr<ScheduleConfig> adacomm(Args& args) {
  PeriodBounds periods;
  periods.parse_initial(args, 16);
  periods.parse_max(args, 64);
  const double loss_floor = parse_loss_floor(args);
  return schedule_of<AdaCommRule>(periods, loss_floor);
}

std::unique_ptr<ScheduleConfig> variance(Args& args) {
  PeriodBounds periods;
  VarianceSettings settings;
  periods.parse_initial(args, 4, "Period in steps during the sampling phase");
  settings.sampling =
      args.number("sampling", 0.25, "Fraction of the run in which the target consensus distance is sampled",
                  open_unit_interval);
  settings.low = args.number("low", 0.7, "Fraction of the target below which the period grows by 1",
                             positive_fraction());
  settings.high =
      args.number("high", 1.3, "Multiple of the target above which the period shrinks by 1", at_least(1));
  settings.warmup_epochs =
      args.integer("first_epoch", 1,
                   "Initial epochs that average at every step, limited to a quarter of the "
                   "run; ignored if the task has no epochs",
                   between(0, 1e6));
  periods.parse_max(args, 1000);
  return schedule_of<VarianceRule>(periods, settings);
}

std::unique_ptr<ScheduleConfig> qsr(Args& args) {
  const double alpha =
      args.number("alpha", required, "Growth coefficient: the period is (alpha / lr)^2", greater_than(0));
  PeriodBounds periods;
  periods.parse_initial(args, 4, "Initial and minimum period in steps");
  periods.min_period = periods.initial_period;
  periods.parse_max(args, 1'000'000'000);
  return schedule_of<QsrRule>(periods, alpha);
}

std::unique_ptr<ScheduleConfig> fda(Args& args) {
  const double theta =
      args.number("theta", 0,
                  "Consensus distance (mean of |x_i - mean x|^2) that triggers an average; 0 uses "
                  "its mean over the first eight periods",
                  at_least(0));
  PeriodBounds periods;
  periods.parse_initial(args, 16, "Period in steps while theta is calibrated");
  periods.parse_max(args, 1000);
  auto schedule = schedule_of<FdaRule, FdaState>(periods, theta);
  schedule->wants_drift = true;
  return schedule;
}

std::unique_ptr<ScheduleConfig> budget(Args& args) {
  PeriodBounds periods;
  BudgetSettings settings;
  settings.wait_fraction = args.number(
      "wait_fraction", 0.1, "Target fraction of the time spent waiting for averages", open_unit_interval);
  periods.parse_initial(args, 4);
  settings.max_drift = args.number(
      "drift", 16, "Maximum of consensus distance / lr, as a multiple of its value in the first period",
      greater_than(0));
  periods.min_period = args.integer(
      "min_period", 1, "Minimum period in steps; must be large enough for `delay`", between(1, 1e9));
  if (periods.min_period > periods.initial_period) {
    fail("budget: initial_period must be at least min_period = {}, got {}", periods.min_period,
         periods.initial_period);
  }
  periods.parse_max(args, 1000);
  return schedule_of<BudgetRule, BudgetState>(periods, settings);
}

}  // namespace tacit::schedule
