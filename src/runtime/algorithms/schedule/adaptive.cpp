#include "algorithms/schedule/adaptive.h"

#include <algorithm>
#include <cmath>
#include <utility>

namespace tacit::schedule {
namespace {

// The initial period and its bounds.
struct PeriodBounds {
  long initial_period, max_period, min_period = 1;
};

PeriodBounds validated(const Args& args, PeriodBounds periods) {
  if (periods.initial_period > periods.max_period) {
    fail("{}: initial_period must be at most max_period = {}, got {}; increase max_period", args.owner(),
         periods.max_period, periods.initial_period);
  }
  return periods;
}

// Requests an average once a period has passed since the previous one was due, and on the last step of the
// run.
class AdaptiveState : public ScheduleState {
 public:
  AdaptiveState(PeriodBounds periods, const Horizon& horizon)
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

// A schedule that depends on measurements from the run.
class AdaptiveSchedule : public Schedule {
 public:
  bool is_adaptive() const final { return true; }
};

class LossSchedule : public AdaptiveSchedule {
 public:
  bool wants_loss() const final { return true; }
};

// period = base * (initial loss / loss)^exponent. This uses the C library's pow, so nodes agree bitwise if
// they run the same build.
struct LossRule {
  PeriodBounds periods;
  double exponent;
  double loss_floor = 0;   // subtracted from the loss; a loss at or below it is unusable
  long warmup = 0;         // steps during which the initial loss is smoothed and the period is fixed
  bool compounds = false;  // whether the base is the previous period instead of the initial one
};

class LossState final : public AdaptiveState {
 public:
  LossState(const LossRule& rule, const Horizon& horizon)
      : AdaptiveState(rule.periods, horizon), rule_(rule) {}

  void serialize(Archive& archive) override {
    AdaptiveState::serialize(archive);
    archive.scalar("initial_loss", initial_loss_);
  }

 private:
  Choice choose(const AverageStats& stats) override {
    const double loss = stats.loss - rule_.loss_floor;
    if (!usable_loss(loss)) return unusable("unusable loss");
    if (initial_loss_ == 0 || stats.step < rule_.warmup) {
      initial_loss_ = initial_loss_ == 0 ? loss : (initial_loss_ + loss) / 2;
      return keep_period();
    }
    const long base = rule_.compounds ? period() : initial_period();
    return {std::pow(initial_loss_ / loss, rule_.exponent) * static_cast<double>(base),
            {"loss ratio", loss / initial_loss_}};
  }

  LossRule rule_;
  double initial_loss_ = 0;  // 0 until measured
};

// Adaptive LUPA-SGD (Haddadpour et al. 2019): period = ceil((F_0 / F)^(1/3) * initial_period).
class Lupa final : public LossSchedule {
 public:
  explicit Lupa(Args& args) {
    const long initial_period =
        args.integer("initial_period", 91, "Initial period in steps", between(1, 1e9));
    rule_.exponent = args.number(
        "exponent", 0.3333333333333333,
        "Exponent of the ratio of initial to current loss; 0 keeps the period constant", between(0, 8));
    const long max_period = args.integer("max_period", 1000, "Maximum period in steps", between(1, 1e9));
    rule_.loss_floor = args.number("loss_floor", 0, "Known lower bound that is subtracted from the loss");
    rule_.periods = validated(args, {initial_period, max_period});
  }

  std::unique_ptr<ScheduleState> start(const Horizon& horizon) const override {
    return std::make_unique<LossState>(rule_, horizon);
  }

 private:
  LossRule rule_{};
};

// Gossip-AGA (Chen et al. 2021, eq. 9): period = ceil((F_0 / F)^(1/4) * initial_period).
class Aga final : public LossSchedule {
 public:
  explicit Aga(Args& args) {
    const long initial_period = args.integer("initial_period", 4, "Initial period in steps", between(1, 1e9));
    rule_.exponent = args.number(
        "exponent", 0.25, "Exponent of the ratio of initial to current loss; 0 keeps the period constant",
        between(0, 8));
    rule_.compounds =
        args.choice("base", {"first", "previous"}, "Period that the loss ratio multiplies") == "previous";
    const long max_period = args.integer("max_period", 64, "Maximum period in steps", between(1, 1e9));
    rule_.warmup =
        args.integer("warmup", 0,
                     "Steps during which the period is fixed and the initial loss is smoothed; 0 means 5 "
                     "epochs, or 5% of the run if that is shorter or the task has no epochs",
                     between(0, 1e15));
    last_loss_ =
        args.choice(
            "loss", {"mean", "batch"},
            "Whether to use the mean loss since the previous average or the loss of the last batch") ==
        "batch";
    rule_.loss_floor = args.number("loss_floor", 0, "Known lower bound that is subtracted from the loss");
    rule_.periods = validated(args, {initial_period, max_period});
  }

  std::unique_ptr<ScheduleState> start(const Horizon& horizon) const override {
    LossRule rule = rule_;
    if (rule.warmup == 0) rule.warmup = default_warmup(horizon);
    return std::make_unique<LossState>(rule, horizon);
  }
  bool wants_last_loss() const override { return last_loss_; }
  bool depends_on_run_length(const Horizon& known) const override {
    return rule_.warmup == 0 && known.steps_per_epoch == 0;
  }

 private:
  static long default_warmup(const Horizon& horizon) {
    const long epochs = 5 * horizon.steps_per_epoch;
    if (horizon.steps == 0) return epochs;
    return epochs == 0 ? horizon.steps / 20 : std::min(epochs, horizon.steps / 20);
  }

  LossRule rule_{};
  bool last_loss_;
};

class AdaCommState final : public AdaptiveState {
 public:
  AdaCommState(PeriodBounds periods, double loss_floor, const Horizon& horizon)
      : AdaptiveState(periods, horizon), loss_floor_(loss_floor) {}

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

// AdaComm (Wang and Joshi 2019): period = ceil(sqrt(F / F_0 * lr_0 / lr) * initial_period).
class AdaComm final : public LossSchedule {
 public:
  explicit AdaComm(Args& args) {
    const long initial_period =
        args.integer("initial_period", 16, "Initial period in steps", between(1, 1e9));
    const long max_period = args.integer("max_period", 64, "Maximum period in steps", between(1, 1e9));
    loss_floor_ = args.number("loss_floor", 0, "Known lower bound that is subtracted from the loss");
    periods_ = validated(args, {initial_period, max_period});
  }

  std::unique_ptr<ScheduleState> start(const Horizon& horizon) const override {
    return std::make_unique<AdaCommState>(periods_, loss_floor_, horizon);
  }

 private:
  PeriodBounds periods_;
  double loss_floor_;
};

struct VarianceRule {
  PeriodBounds periods;
  double low, high;
  long sampling = 0, adapting = 0;  // first steps of these phases, which follow a phase with period 1
};

class VarianceState final : public AdaptiveState {
 public:
  VarianceState(const VarianceRule& rule, const Horizon& horizon)
      : AdaptiveState(rule.periods, horizon), rule_(rule) {
    if (rule.sampling > 0) set_period(1, {"first epoch", 0});
  }

  SyncAction at(long step) override {
    if (step == rule_.sampling) set_period(static_cast<double>(initial_period()), {"end of first epoch", 0});
    return AdaptiveState::at(step);
  }
  void serialize(Archive& archive) override {
    AdaptiveState::serialize(archive);
    archive.scalar("target_distance_per_lr", target_);
    archive.scalar("distance_samples", num_samples_);
  }

 private:
  Choice choose(const AverageStats& stats) override {
    if (stats.step < rule_.sampling || !(stats.lr > 0)) return keep_period();
    // Rounding can make a zero distance slightly negative.
    const double distance = std::isnan(stats.consensus_distance) ? stats.consensus_distance
                                                                 : std::max(0.0, stats.consensus_distance);
    const double scaled = distance / stats.lr;
    if (!std::isfinite(scaled)) return unusable("unusable consensus distance");
    if (stats.step < rule_.adapting) {
      target_ += (scaled - target_) / static_cast<double>(++num_samples_);
      return keep_period();
    }
    if (target_ == 0) return keep_period();
    const double ratio = scaled / target_;
    const double change = ratio < rule_.low ? 1 : ratio > rule_.high ? -1 : 0;
    return {static_cast<double>(period()) + change, {"consensus distance / target", ratio}};
  }

  VarianceRule rule_;
  double target_ = 0;  // mean of consensus distance / lr during the sampling phase
  long num_samples_ = 0;
};

// ADPSGD (Jiang and Agrawal 2020): keeps consensus distance / lr at its level from the sampling phase.
class Variance final : public AdaptiveSchedule {
 public:
  explicit Variance(Args& args) {
    const long initial_period =
        args.integer("initial_period", 4, "Period in steps during the sampling phase", between(1, 1e9));
    sampling_ =
        args.number("sampling", 0.25, "Fraction of the run in which the target consensus distance is sampled",
                    {.low = 0, .high = 1, .low_open = true, .high_open = true});
    rule_.low = args.number("low", 0.7, "Fraction of the target below which the period grows by 1",
                            positive_fraction());
    rule_.high =
        args.number("high", 1.3, "Multiple of the target above which the period shrinks by 1", at_least(1));
    warmup_epochs_ = args.integer("first_epoch", 1,
                                  "Initial epochs that average at every step, limited to a quarter of the "
                                  "run; ignored if the task has no epochs",
                                  between(0, 1e6));
    const long max_period = args.integer("max_period", 1000, "Maximum period in steps", between(1, 1e9));
    rule_.periods = validated(args, {initial_period, max_period});
  }

  std::unique_ptr<ScheduleState> start(const Horizon& horizon) const override {
    VarianceRule rule = rule_;
    rule.sampling = warmup_epochs_ * horizon.steps_per_epoch;
    if (horizon.steps > 0) rule.sampling = std::min(rule.sampling, horizon.steps / 4);
    rule.adapting =
        rule.sampling + static_cast<long>(std::ceil(sampling_ * static_cast<double>(horizon.steps)));
    return std::make_unique<VarianceState>(rule, horizon);
  }
  bool depends_on_run_length(const Horizon& /*known*/) const override { return true; }
  bool wants_consensus_distance() const override { return true; }

 private:
  VarianceRule rule_{};
  double sampling_;
  long warmup_epochs_;
};

// QSR (Gu et al. 2024): period = max(initial_period, floor((alpha / lr)^2)), or initial_period while the
// learning rate increases. The last average is at the end of the run.
class QsrState final : public AdaptiveState {
 public:
  QsrState(PeriodBounds periods, double alpha, const Horizon& horizon)
      : AdaptiveState(periods, horizon), alpha_(alpha) {}

 private:
  Choice choose(const AverageStats& stats) override {
    const double lr = stats.lr;
    if (lr > stats.previous_lr) return {static_cast<double>(initial_period()), {"lr increasing", lr}};
    const double quadratic =
        std::floor(alpha_ / lr * (alpha_ / lr));  // infinite at lr 0, meaning the rest of the run
    return {std::max(static_cast<double>(initial_period()), quadratic), {"lr", lr}};
  }

  double alpha_;
};

class Qsr final : public Schedule {
 public:
  explicit Qsr(Args& args)
      : alpha_(args.number("alpha", required, "Growth coefficient: the period is (alpha / lr)^2",
                           greater_than(0))) {
    const long initial_period =
        args.integer("initial_period", 4, "Initial and minimum period in steps", between(1, 1e9));
    const long max_period =
        args.integer("max_period", 1'000'000'000, "Maximum period in steps", between(1, 1e9));
    periods_ = validated(args, {initial_period, max_period, initial_period});
  }

  std::unique_ptr<ScheduleState> start(const Horizon& horizon) const override {
    return std::make_unique<QsrState>(periods_, alpha_, horizon);
  }
  long min_period() const override { return periods_.initial_period; }

 private:
  double alpha_;
  PeriodBounds periods_;
};

// Averages at a fixed period at first, to calibrate a drift threshold, and then whenever the drift exceeds
// it.
class FdaState final : public AdaptiveState {
 public:
  FdaState(PeriodBounds periods, double theta, const Horizon& horizon)
      : AdaptiveState(periods, horizon), max_period_(periods.max_period), theta_(theta) {
    if (theta > 0) set_period(static_cast<double>(max_period_), {"drift", 0});
  }

  SyncAction at(long step) override {
    const bool drifted = theta_ > 0 && bound_ > theta_;
    bound_ = 0;
    return drifted ? begin_period(step) : AdaptiveState::at(step);
  }
  void on_drift(const Drift& drift) override { bound_ = drift.bound; }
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
    return {static_cast<double>(max_period_), {"drift threshold", theta_}};
  }

  long max_period_;
  double theta_;      // 0 until calibrated
  double bound_ = 0;  // the most recently reported drift bound
  double sum_ = 0;
  long num_samples_ = 0;
};

// FDA (Theologitis et al. 2025).
class Fda final : public AdaptiveSchedule {
 public:
  explicit Fda(Args& args)
      : theta_(args.number("theta", 0,
                           "Consensus distance (mean of |x_i - mean x|^2) that triggers an average; 0 uses "
                           "its mean over the first eight periods",
                           at_least(0))) {
    const long initial_period =
        args.integer("initial_period", 16, "Period in steps while theta is calibrated", between(1, 1e9));
    const long max_period = args.integer("max_period", 1000, "Maximum period in steps", between(1, 1e9));
    periods_ = validated(args, {initial_period, max_period});
  }

  std::unique_ptr<ScheduleState> start(const Horizon& horizon) const override {
    return std::make_unique<FdaState>(periods_, theta_, horizon);
  }
  bool wants_consensus_distance() const override { return true; }
  bool wants_drift() const override { return true; }

 private:
  double theta_;
  PeriodBounds periods_;
};

struct BudgetRule {
  PeriodBounds periods;
  double wait_fraction, max_drift;
};

// Waiting takes a fraction f of the time if period = wait time / compute time per step * (1 - f) / f. An
// asynchronous average stays in flight until the next one, so only the time beyond that counts as waiting.
class BudgetState final : public AdaptiveState {
 public:
  BudgetState(const BudgetRule& rule, const Horizon& horizon)
      : AdaptiveState(rule.periods, horizon), rule_(rule) {}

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
    budget_period_ = budget_period_ == 0
                         ? candidate
                         : (budget_period_ + candidate) / 2;  // smooths out a single slow round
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

// Chooses the period from the network's speed, subject to a limit on drift.
class Budget final : public AdaptiveSchedule {
 public:
  explicit Budget(Args& args) {
    rule_.wait_fraction =
        args.number("wait_fraction", 0.1, "Target fraction of the time spent waiting for averages",
                    {.low = 0, .high = 1, .low_open = true, .high_open = true});
    const long initial_period = args.integer("initial_period", 4, "Initial period in steps", between(1, 1e9));
    rule_.max_drift = args.number(
        "drift", 16, "Maximum of consensus distance / lr, as a multiple of its value in the first period",
        greater_than(0));
    const long min_period = args.integer(
        "min_period", 1, "Minimum period in steps; must be large enough for `delay`", between(1, 1e9));
    const long max_period = args.integer("max_period", 1000, "Maximum period in steps", between(1, 1e9));
    if (min_period > initial_period)
      fail("budget: initial_period must be at least min_period = {}, got {}", min_period, initial_period);
    rule_.periods = validated(args, {initial_period, max_period, min_period});
  }

  std::unique_ptr<ScheduleState> start(const Horizon& horizon) const override {
    return std::make_unique<BudgetState>(rule_, horizon);
  }
  long min_period() const override { return rule_.periods.min_period; }
  bool wants_consensus_distance() const override { return true; }
  bool wants_times() const override { return true; }

 private:
  BudgetRule rule_{};
};

}  // namespace

const Factory lupa = make<Lupa>, aga = make<Aga>, variance = make<Variance>, adacomm = make<AdaComm>,
              qsr = make<Qsr>, fda = make<Fda>, budget = make<Budget>;

}  // namespace tacit::schedule
