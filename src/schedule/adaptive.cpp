#include "schedule/adaptive.h"

#include <algorithm>
#include <cmath>
#include <utility>

namespace tacit::schedule {
namespace {

// The initial period and its bounds.
struct Periods {
  long first, cap, least = 1;
};

Periods checked(const Args& args, Periods periods) {
  if (periods.first > periods.cap) {
    fail("{}: initial_period must be at most max_period = {}, got {}; increase max_period", args.owner(), periods.cap, periods.first);
  }
  return periods;
}

// Requests an average once a period has passed since the previous one was due, and on the last step of the
// run.
class AdaptiveState : public ScheduleState {
 public:
  AdaptiveState(Periods periods, const Horizon& horizon)
      : periods_(periods), steps_(horizon.steps), period_(periods.first) {}

  Due at(long step) override {
    const long left = steps_ - (step + 1);  // negative if the length of the run is unknown
    const bool leaves_little = left > 0 && left < periods_.least;
    return left == 0 || (step - fell_due_ >= period_ && !leaves_little) ? begin_period(step) : Due::nothing;
  }
  // Falls back to the initial period after three consecutive averages with unusable statistics.
  void learn(const Agreed& agreed) final {
    constexpr long patience = 3;
    Agreed news = agreed;
    news.step = fell_due_;
    const Choice choice = choose(news);
    if (choice.usable) {
      unusable_ = 0;
      set_period(choice.period, choice.reason);
    } else if (++unusable_ >= patience) {
      set_period(static_cast<double>(periods_.first), {choice.reason.what, static_cast<double>(unusable_)});
    }
  }
  long period() const final { return period_; }
  Reason reason() const final { return reason_; }
  void carry(Archive& archive) override {
    archive.scalar("period", period_);
    archive.scalar("last_average_step", fell_due_);
    archive.scalar("unusable_count", unusable_);
  }

 protected:
  struct Choice {
    double period;  // rounded up and clamped by the caller
    Reason reason;
    bool usable = true;
  };
  // Chooses the next period. `stats.step` is the step at which the average was due, even if it completed
  // later.
  virtual Choice choose(const Agreed& agreed) = 0;
  [[nodiscard]] Choice keep() const { return {static_cast<double>(period_), reason_}; }
  [[nodiscard]] Choice keep_for_unusable(std::string_view what) const {
    return {static_cast<double>(period_), {what}, false};
  }
  // Clamps before converting to an integer, because a ratio of losses can be infinite.
  void set_period(double period, Reason reason) {
    const auto next = static_cast<long>(std::clamp(std::ceil(period), static_cast<double>(periods_.least),
                                                   static_cast<double>(periods_.cap)));
    if (next != period_) reason_ = reason;
    period_ = next;
  }
  [[nodiscard]] long first() const { return periods_.first; }
  Due begin_period(long step) {
    fell_due_ = step;
    return Due::everything;
  }

 private:
  Periods periods_;
  long steps_;
  long period_;
  long fell_due_ = -1;
  long unusable_ = 0;   // consecutive averages with unusable statistics
  Reason reason_{"schedule", 0};
};

bool usable_loss(double above_floor) {
  return std::isfinite(above_floor) && above_floor > 0;
}

// A schedule that depends on measurements from the run.
class AdaptiveSchedule : public Schedule {
 public:
  bool adapts() const final { return true; }
};

class LossSchedule : public AdaptiveSchedule {
 public:
  bool wants_loss() const final { return true; }
};

// period = base * (initial loss / loss)^exponent. This uses the C library's pow, so nodes agree bitwise if
// they run the same build.
struct LossRule {
  Periods periods;
  double exponent;
  double floor = 0;        // subtracted from the loss; a loss at or below it is unusable
  long warmup = 0;         // steps during which the initial loss is smoothed and the period is fixed
  bool compounds = false;  // whether the base is the previous period instead of the initial one
};

class LossState final : public AdaptiveState {
 public:
  LossState(const LossRule& rule, const Horizon& horizon)
      : AdaptiveState(rule.periods, horizon), rule_(rule) {}

  void carry(Archive& archive) override {
    AdaptiveState::carry(archive);
    archive.scalar("initial_loss", first_loss_);
  }

 private:
  Choice choose(const Agreed& agreed) override {
    const double loss = agreed.loss - rule_.floor;
    if (!usable_loss(loss)) return keep_for_unusable("unusable loss");
    if (first_loss_ == 0 || agreed.step < rule_.warmup) {
      first_loss_ = first_loss_ == 0 ? loss : (first_loss_ + loss) / 2;
      return keep();
    }
    const long base = rule_.compounds ? period() : first();
    return {std::pow(first_loss_ / loss, rule_.exponent) * static_cast<double>(base),
            {"loss ratio", loss / first_loss_}};
  }

  LossRule rule_;
  double first_loss_ = 0;  // 0 until measured
};

// Adaptive LUPA-SGD (Haddadpour et al. 2019): period = ceil((F_0 / F)^(1/3) * initial_period).
class Lupa final : public LossSchedule {
 public:
  explicit Lupa(Args& args) {
    const long first = args.whole("initial_period", 91, "Initial period in steps", between(1, 1e9));
    rule_.exponent = args.number("exponent", 0.3333333333333333, "Exponent of the ratio of initial to current loss; 0 keeps the period constant",
                                 between(0, 8));
    const long cap = args.whole("max_period", 1000, "Maximum period in steps", between(1, 1e9));
    rule_.floor = args.number("loss_floor", 0, "Known lower bound that is subtracted from the loss");
    rule_.periods = checked(args, {first, cap});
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
    const long first = args.whole("initial_period", 4, "Initial period in steps", between(1, 1e9));
    rule_.exponent =
        args.number("exponent", 0.25, "Exponent of the ratio of initial to current loss; 0 keeps the period constant", between(0, 8));
    rule_.compounds =
        args.choice("base", {"first", "previous"}, "Period that the loss ratio multiplies") == "previous";
    const long cap = args.whole("max_period", 64, "Maximum period in steps", between(1, 1e9));
    rule_.warmup =
        args.whole("warmup", 0,
                   "Steps during which the period is fixed and the initial loss is smoothed; 0 means 5 epochs, or 5% of the run if that is shorter or the task has no epochs",
                   between(0, 1e15));
    last_loss_ = args.choice("loss", {"mean", "batch"},
                             "Whether to use the mean loss since the previous average or the loss of the last batch") == "batch";
    rule_.floor = args.number("loss_floor", 0, "Known lower bound that is subtracted from the loss");
    rule_.periods = checked(args, {first, cap});
  }

  std::unique_ptr<ScheduleState> start(const Horizon& horizon) const override {
    LossRule rule = rule_;
    if (rule.warmup == 0) rule.warmup = usual_warmup(horizon);
    return std::make_unique<LossState>(rule, horizon);
  }
  bool wants_last_loss() const override { return last_loss_; }
  bool follows_length(const Horizon& known) const override {
    return rule_.warmup == 0 && known.steps_per_epoch == 0;
  }

 private:
  static long usual_warmup(const Horizon& horizon) {
    const long epochs = 5 * horizon.steps_per_epoch;
    if (horizon.steps == 0) return epochs;
    return epochs == 0 ? horizon.steps / 20 : std::min(epochs, horizon.steps / 20);
  }

  LossRule rule_{};
  bool last_loss_;
};

class AdaCommState final : public AdaptiveState {
 public:
  AdaCommState(Periods periods, double floor, const Horizon& horizon)
      : AdaptiveState(periods, horizon), floor_(floor) {}

  void carry(Archive& archive) override {
    AdaptiveState::carry(archive);
    archive.scalar("initial_loss", first_loss_);
    archive.scalar("initial_lr", first_rate_);
  }

 private:
  // The initial loss and learning rate come from the same average. Averages with a zero learning rate are
  // ignored.
  Choice choose(const Agreed& agreed) override {
    const double loss = agreed.loss - floor_;
    if (!usable_loss(loss)) return keep_for_unusable("unusable loss");
    if (!(agreed.rate > 0)) return keep();
    if (first_loss_ == 0) {
      first_loss_ = loss;
      first_rate_ = agreed.rate;
      return keep();
    }
    const double ratio = loss / first_loss_ * (first_rate_ / agreed.rate);
    if (!std::isfinite(ratio)) return keep_for_unusable("unusable loss");
    return {std::sqrt(ratio) * static_cast<double>(first()), {"loss ratio", loss / first_loss_}};
  }

  double floor_;
  double first_loss_ = 0;  // 0 until measured
  double first_rate_ = 0;
};

// AdaComm (Wang and Joshi 2019): period = ceil(sqrt(F / F_0 * lr_0 / lr) * initial_period).
class AdaComm final : public LossSchedule {
 public:
  explicit AdaComm(Args& args) {
    const long first = args.whole("initial_period", 16, "Initial period in steps", between(1, 1e9));
    const long cap = args.whole("max_period", 64, "Maximum period in steps", between(1, 1e9));
    floor_ = args.number("loss_floor", 0, "Known lower bound that is subtracted from the loss");
    periods_ = checked(args, {first, cap});
  }

  std::unique_ptr<ScheduleState> start(const Horizon& horizon) const override {
    return std::make_unique<AdaCommState>(periods_, floor_, horizon);
  }

 private:
  Periods periods_;
  double floor_;
};

struct SpreadRule {
  Periods periods;
  double low, high;
  long sampling = 0, adapting = 0;  // first steps of these phases, which follow a phase with period 1
};

class VarianceState final : public AdaptiveState {
 public:
  VarianceState(const SpreadRule& rule, const Horizon& horizon)
      : AdaptiveState(rule.periods, horizon), rule_(rule) {
    if (rule.sampling > 0) set_period(1, {"first epoch", 0});
  }

  Due at(long step) override {
    if (step == rule_.sampling) set_period(static_cast<double>(first()), {"end of first epoch", 0});
    return AdaptiveState::at(step);
  }
  void carry(Archive& archive) override {
    AdaptiveState::carry(archive);
    archive.scalar("target_distance_per_lr", target_);
    archive.scalar("distance_samples", sampled_);
  }

 private:
  Choice choose(const Agreed& agreed) override {
    if (agreed.step < rule_.sampling || !(agreed.rate > 0)) return keep();
    // Rounding can make a zero distance slightly negative.
    const double spread = std::isnan(agreed.spread) ? agreed.spread : std::max(0.0, agreed.spread);
    const double scaled = spread / agreed.rate;
    if (!std::isfinite(scaled)) return keep_for_unusable("unusable consensus distance");
    if (agreed.step < rule_.adapting) {
      target_ += (scaled - target_) / static_cast<double>(++sampled_);
      return keep();
    }
    if (target_ == 0) return keep();
    const double ratio = scaled / target_;
    const double change = ratio < rule_.low ? 1 : ratio > rule_.high ? -1 : 0;
    return {static_cast<double>(period()) + change, {"consensus distance / target", ratio}};
  }

  SpreadRule rule_;
  double target_ = 0;  // mean of consensus distance / lr during the sampling phase
  long sampled_ = 0;
};

// ADPSGD (Jiang and Agrawal 2020): keeps consensus distance / lr at its level from the sampling phase.
class Variance final : public AdaptiveSchedule {
 public:
  explicit Variance(Args& args) {
    const long first = args.whole("initial_period", 4, "Period in steps during the sampling phase", between(1, 1e9));
    sampling_ = args.number("sampling", 0.25, "Fraction of the run in which the target consensus distance is sampled",
                            {.low = 0, .high = 1, .low_open = true, .high_open = true});
    rule_.low = args.number("low", 0.7, "Fraction of the target below which the period grows by 1", share());
    rule_.high = args.number("high", 1.3, "Multiple of the target above which the period shrinks by 1", at_least(1));
    first_epochs_ =
        args.whole("first_epoch", 1,
                   "Initial epochs that average at every step, limited to a quarter of the run; ignored if the task has no epochs",
                   between(0, 1e6));
    const long cap = args.whole("max_period", 1000, "Maximum period in steps", between(1, 1e9));
    rule_.periods = checked(args, {first, cap});
  }

  std::unique_ptr<ScheduleState> start(const Horizon& horizon) const override {
    SpreadRule rule = rule_;
    rule.sampling = first_epochs_ * horizon.steps_per_epoch;
    if (horizon.steps > 0) rule.sampling = std::min(rule.sampling, horizon.steps / 4);
    rule.adapting =
        rule.sampling + static_cast<long>(std::ceil(sampling_ * static_cast<double>(horizon.steps)));
    return std::make_unique<VarianceState>(rule, horizon);
  }
  bool follows_length(const Horizon& /*known*/) const override { return true; }
  bool wants_spread() const override { return true; }

 private:
  SpreadRule rule_{};
  double sampling_;
  long first_epochs_;
};

// QSR (Gu et al. 2024): period = max(initial_period, floor((alpha / lr)^2)), or initial_period while the
// learning rate increases. The last average is at the end of the run.
class QsrState final : public AdaptiveState {
 public:
  QsrState(Periods periods, double alpha, const Horizon& horizon)
      : AdaptiveState(periods, horizon), alpha_(alpha) {}

 private:
  Choice choose(const Agreed& agreed) override {
    const double rate = agreed.rate;
    if (rate > agreed.rate_before) return {static_cast<double>(first()), {"lr increasing", rate}};
    const double longer =
        std::floor(alpha_ / rate * (alpha_ / rate));  // infinite at lr 0, meaning the rest of the run
    return {std::max(static_cast<double>(first()), longer), {"lr", rate}};
  }

  double alpha_;
};

class Qsr final : public Schedule {
 public:
  explicit Qsr(Args& args)
      : alpha_(args.number("alpha", required, "Growth coefficient: the period is (alpha / lr)^2",
                           above(0))) {
    const long first = args.whole("initial_period", 4, "Initial and minimum period in steps", between(1, 1e9));
    const long cap = args.whole("max_period", 1'000'000'000, "Maximum period in steps", between(1, 1e9));
    periods_ = checked(args, {first, cap, first});
  }

  std::unique_ptr<ScheduleState> start(const Horizon& horizon) const override {
    return std::make_unique<QsrState>(periods_, alpha_, horizon);
  }
  long shortest() const override { return periods_.first; }

 private:
  double alpha_;
  Periods periods_;
};

// Averages at a fixed period at first, to calibrate a drift threshold, and then whenever the drift exceeds
// it.
class FdaState final : public AdaptiveState {
 public:
  FdaState(Periods periods, double theta, const Horizon& horizon)
      : AdaptiveState(periods, horizon), cap_(periods.cap), theta_(theta) {
    if (theta > 0) set_period(static_cast<double>(cap_), {"drift", 0});
  }

  Due at(long step) override {
    const bool parted = theta_ > 0 && bound_ > theta_;
    bound_ = 0;
    return parted ? begin_period(step) : AdaptiveState::at(step);
  }
  void hear(const Drift& drift) override { bound_ = drift.bound; }
  void carry(Archive& archive) override {
    AdaptiveState::carry(archive);
    archive.scalar("theta", theta_);
    archive.scalar("drift_bound", bound_);
    archive.scalar("distance_sum", sum_);
    archive.scalar("distance_samples", sampled_);
  }

 private:
  Choice choose(const Agreed& agreed) override {
    constexpr long samples = 8;
    if (theta_ > 0) return keep();
    if (!std::isfinite(agreed.spread)) return keep_for_unusable("unusable consensus distance");
    sum_ += std::max(0.0, agreed.spread);
    if (++sampled_ < samples || sum_ == 0) return keep();
    theta_ = sum_ / static_cast<double>(sampled_);
    return {static_cast<double>(cap_), {"drift threshold", theta_}};
  }

  long cap_;
  double theta_;      // 0 until calibrated
  double bound_ = 0;  // the most recently reported drift bound
  double sum_ = 0;
  long sampled_ = 0;
};

// FDA (Theologitis et al. 2025).
class Fda final : public AdaptiveSchedule {
 public:
  explicit Fda(Args& args)
      : theta_(args.number(
            "theta", 0,
            "Consensus distance (mean of |x_i - mean x|^2) that triggers an average; 0 uses its mean over the first eight periods",
            at_least(0))) {
    const long first = args.whole("initial_period", 16, "Period in steps while theta is calibrated", between(1, 1e9));
    const long cap = args.whole("max_period", 1000, "Maximum period in steps", between(1, 1e9));
    periods_ = checked(args, {first, cap});
  }

  std::unique_ptr<ScheduleState> start(const Horizon& horizon) const override {
    return std::make_unique<FdaState>(periods_, theta_, horizon);
  }
  bool wants_spread() const override { return true; }
  bool watches_drift() const override { return true; }

 private:
  double theta_;
  Periods periods_;
};

struct BudgetRule {
  Periods periods;
  double share, parting;
};

// Waiting takes a fraction f of the time if period = wait time / compute time per step * (1 - f) / f. An
// asynchronous average stays in flight until the next one, so only the time beyond that counts as waiting.
class BudgetState final : public AdaptiveState {
 public:
  BudgetState(const BudgetRule& rule, const Horizon& horizon)
      : AdaptiveState(rule.periods, horizon), rule_(rule) {}

  long flight(long lag) const override { return std::max(lag, period()); }

  void carry(Archive& archive) override {
    AdaptiveState::carry(archive);
    archive.scalar("budget.period", affordable_);
    archive.scalar("budget.baseline_distance", usual_);
    archive.scalar("budget.peak_lr", highest_rate_);  // prefixed because the node stores its own peak
    archive.scalar("budget.has_waited", waited_);
  }

 private:
  Choice choose(const Agreed& agreed) override {
    if (!(agreed.computed_s > 0)) return keep();  // no timings yet
    const double apart = std::max(0.0, agreed.spread) / agreed.rate;
    if (usual_ == 0 && std::isfinite(apart)) usual_ = apart / agreed.rate;
    highest_rate_ = std::max(highest_rate_, agreed.rate);
    const double usual = usual_ * highest_rate_;       // discounts growth due to learning rate warmup
    if (!std::exchange(waited_, true)) return keep();  // these timings predate the first average
    const double ratio = agreed.waited_s / agreed.computed_s, now = static_cast<double>(period());
    const double fits = affordable(ratio, static_cast<double>(agreed.flown));
    affordable_ = affordable_ == 0 ? fits : (affordable_ + fits) / 2;  // smooths out a single slow round
    // The distance grows linearly or quadratically with the period. The square root converges in both cases.
    const double bearable = std::sqrt(rule_.parting * usual / apart) * now;
    if (apart > 0 && bearable < affordable_) return {bearable, {"consensus distance / initial", apart / usual}};
    return {affordable_, {"wait fraction", ratio / (ratio + now)}};
  }
  // Returns the period that meets the budget, given the wait and in-flight times in steps. If an asynchronous
  // round caused little waiting, its slack is unknown, so a 25% shorter period is tried.
  [[nodiscard]] double affordable(double waited, double flown) const {
    constexpr double shorter = 0.75;
    if (flown == 0) return waited * (1 - rule_.share) / rule_.share;
    return waited < rule_.share * flown ? shorter * flown : (flown + waited) * (1 - rule_.share);
  }

  BudgetRule rule_;
  double affordable_ = 0, usual_ = 0, highest_rate_ = 0;
  bool waited_ = false;  // whether an average has been waited for
};

// Chooses the period from the network's speed, subject to a limit on drift.
class Budget final : public AdaptiveSchedule {
 public:
  explicit Budget(Args& args) {
    rule_.share = args.number("wait_fraction", 0.1, "Target fraction of the time spent waiting for averages",
                              {.low = 0, .high = 1, .low_open = true, .high_open = true});
    const long first = args.whole("initial_period", 4, "Initial period in steps", between(1, 1e9));
    rule_.parting = args.number(
        "drift", 16, "Maximum of consensus distance / lr, as a multiple of its value in the first period",
        above(0));
    const long least = args.whole("min_period", 1, "Minimum period in steps; must be large enough for `delay`", between(1, 1e9));
    const long cap = args.whole("max_period", 1000, "Maximum period in steps", between(1, 1e9));
    if (least > first) fail("budget: initial_period must be at least min_period = {}, got {}", least, first);
    rule_.periods = checked(args, {first, cap, least});
  }

  std::unique_ptr<ScheduleState> start(const Horizon& horizon) const override {
    return std::make_unique<BudgetState>(rule_, horizon);
  }
  long shortest() const override { return rule_.periods.least; }
  bool wants_spread() const override { return true; }
  bool wants_times() const override { return true; }

 private:
  BudgetRule rule_{};
};

}  // namespace

const Maker lupa = make<Lupa>, aga = make<Aga>, variance = make<Variance>, adacomm = make<AdaComm>,
            qsr = make<Qsr>, fda = make<Fda>, budget = make<Budget>;

}  // namespace tacit::schedule
