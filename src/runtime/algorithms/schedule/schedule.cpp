#include "algorithms/schedule/schedule.h"

#include <algorithm>
#include <cmath>
#include <utility>
#include <vector>

#include "algorithms/schedule/adaptive.h"

namespace tacit {
namespace schedule {
namespace {

class Never final : public Schedule {
 public:
  std::unique_ptr<ScheduleState> start(const Horizon& /*horizon*/) const override {
    return std::make_unique<State>();
  }
  bool averages_parameters() const override { return false; }

 private:
  struct State final : ScheduleState {
    SyncAction at(long /*step*/) override { return SyncAction::none; }
    long period() const override { return 0; }
  };
};

class EveryState final : public ScheduleState {
 public:
  explicit EveryState(long period) : period_(period) {}

  SyncAction at(long step) override {
    return (step + 1) % period_ == 0 ? SyncAction::parameters : SyncAction::none;
  }
  long period() const override { return period_; }

 private:
  long period_;
};

class Every final : public Schedule {
 public:
  explicit Every(Args& args)
      : period_(args.integer("period", required, "Number of steps between global averages", at_least(1))) {}

  std::unique_ptr<ScheduleState> start(const Horizon& /*horizon*/) const override {
    return std::make_unique<EveryState>(period_);
  }
  long min_period() const override { return period_; }

 private:
  long period_;
};

// The next schedule counts its steps from the end of the warmup.
class WarmupState final : public ScheduleState {
 public:
  WarmupState(long steps, std::unique_ptr<ScheduleState> then) : steps_(steps), then_(std::move(then)) {}

  SyncAction at(long step) override {
    return step < steps_ ? SyncAction::gradients : then_->at(step - steps_);
  }
  void on_average(const AverageStats& stats) override {
    AverageStats shifted = stats;
    shifted.step -= steps_;
    then_->on_average(shifted);
  }
  void on_drift(const Drift& drift) override { then_->on_drift(drift); }
  void on_wait_fraction(long step, double wait_fraction) override {
    if (step >= steps_) then_->on_wait_fraction(step - steps_, wait_fraction);
  }
  void optimizers_diverged() override { then_->optimizers_diverged(); }
  long period() const override { return then_->period(); }
  long in_flight_steps(long delay) const override { return then_->in_flight_steps(delay); }
  Reason reason() const override { return then_->reason(); }
  void serialize(Archive& archive) override { then_->serialize(archive); }

 private:
  long steps_;
  std::unique_ptr<ScheduleState> then_;
};

class Warmup final : public ForwardingSchedule {
 public:
  explicit Warmup(Args& args)
      : steps_(
            args.integer("steps", required, "Number of initial steps that average gradients", at_least(0))) {
    then_ = schedules().make(args.policy("then", "every(16)", "Schedule to use after the warmup"));
  }

  std::unique_ptr<ScheduleState> start(const Horizon& horizon) const override {
    Horizon rest = horizon;
    rest.steps = std::max(0L, horizon.steps - steps_);
    return std::make_unique<WarmupState>(steps_, then_->start(rest));
  }
  bool averages_gradients() const override { return steps_ > 0 || then_->averages_gradients(); }

 private:
  long steps_;
};

struct TrialRule {
  long steps;
  double wait_fraction;
};

// Trains synchronously while the network is fast, and follows another schedule while it is slow.
//
// A run starts by averaging gradients. Local steps make optimizer states differ between ranks, after which
// equal gradients no longer give equal models, so a later synchronous phase averages models in every step.
class TrialState final : public ScheduleState {
 public:
  TrialState(const TrialRule& rule, const Schedule& then, const Horizon& horizon)
      : rule_(rule), schedule_(then), horizon_(horizon), window_{.last_step = rule.steps - 1} {}

  SyncAction at(long step) override {
    if (!diverged_) return SyncAction::gradients;
    // Gradient averaging has not moved the anchor. One exact average resets it, identically on all ranks.
    if (!std::exchange(anchored_, true)) return SyncAction::exact;
    if (then_ == nullptr) return SyncAction::blocking;
    const SyncAction action = then_->at(step - local_start_);
    if (action != SyncAction::parameters || --until_probe_ > 0) return action;
    // An average in flight hides its duration, so a blocking one occasionally probes the network.
    until_probe_ = probe_every;
    probe_step_ = step;
    return SyncAction::blocking;
  }
  void on_wait_fraction(long step, double wait_fraction) override {
    then_ == nullptr ? observe_synchronous(step, wait_fraction) : observe_probe(step, wait_fraction);
  }
  void optimizers_diverged() override { diverged_ = true; }
  void on_average(const AverageStats& stats) override {
    if (then_ == nullptr || stats.step < local_start_ || stats.step == probe_step_) return;
    AverageStats shifted = stats;
    shifted.step -= local_start_;
    then_->on_average(shifted);
  }
  void on_drift(const Drift& drift) override {
    if (then_ != nullptr) then_->on_drift(drift);
  }
  long period() const override { return then_ == nullptr ? 1 : then_->period(); }
  long in_flight_steps(long delay) const override {
    return then_ == nullptr ? delay : then_->in_flight_steps(delay);
  }
  Reason reason() const override {
    if (then_ == nullptr && diverged_) return {"synchronous model averaging, wait fraction", wait_fraction_};
    const Reason reason = then_ == nullptr ? Reason{"schedule"} : then_->reason();
    if (reason.label != "schedule" || wait_fraction_ == 0) return reason;
    return {"wait fraction with parallel SGD", wait_fraction_};
  }
  void serialize(Archive& archive) override {
    long local_start = local_start_;
    archive.scalar("trial.window_end", window_.last_step);
    archive.scalar("trial.fast_steps", window_.fast.steps);
    archive.scalar("trial.fast_sum", window_.fast.sum);
    archive.scalar("trial.slow_steps", window_.slow.steps);
    archive.scalar("trial.slow_sum", window_.slow.sum);
    archive.scalar("trial.wait_fraction", wait_fraction_);
    archive.scalar("trial.diverged", diverged_);
    archive.scalar("trial.anchored", anchored_);
    archive.scalar("trial.until_probe", until_probe_);
    archive.scalar("trial.fast_probes", fast_probes_);
    archive.scalar("trial.probe_step", probe_step_);
    archive.scalar("trial.local_start", local_start);
    if (local_start == 0) then_.reset();
    if (local_start != 0 && local_start != local_start_) start_local(local_start);
    local_start_ = local_start;
    if (then_ != nullptr) then_->serialize(archive);
  }

 private:
  static constexpr long later_window = 5;  // in multiples of the first window
  static constexpr long probe_every = 50;  // averages
  static constexpr long probes_to_return = 5;

  // The wait fractions of the synchronous steps since the last decision.
  struct Window {
    struct Tally {
      long steps = 0;
      double sum = 0;
    };
    long last_step = 0;
    Tally fast{}, slow{};
  };

  // Switches to the other schedule if most steps of a window were slow.
  void observe_synchronous(long step, double wait_fraction) {
    Window::Tally& tally = wait_fraction < rule_.wait_fraction ? window_.fast : window_.slow;
    ++tally.steps;
    tally.sum += wait_fraction;
    if (step < window_.last_step) return;
    const bool slow = window_.slow.steps > window_.fast.steps;
    const Window::Tally majority = slow ? window_.slow : window_.fast;
    wait_fraction_ = majority.sum / static_cast<double>(majority.steps);
    window_ = {.last_step = step + later_window * rule_.steps};
    if (!slow) return;
    start_local(step + (anchored_ ? 1 : 2));
    diverged_ = true;
    until_probe_ = probe_every;
    fast_probes_ = 0;
  }

  // Returns to synchronous training after consecutive fast probes. The lower threshold prevents oscillation.
  void observe_probe(long step, double wait_fraction) {
    probe_step_ = step;
    fast_probes_ = wait_fraction < rule_.wait_fraction / 2 ? fast_probes_ + 1 : 0;
    if (fast_probes_ > 0) until_probe_ = 1;
    if (fast_probes_ < probes_to_return) return;
    then_.reset();
    local_start_ = 0;
    wait_fraction_ = wait_fraction;
    window_ = {.last_step = step + later_window * rule_.steps};
  }

  void start_local(long step) {
    local_start_ = step;
    Horizon rest = horizon_;
    rest.steps = std::max(0L, horizon_.steps - step);
    then_ = schedule_.start(rest);
  }

  TrialRule rule_;
  const Schedule& schedule_;
  Horizon horizon_;
  Window window_;
  double wait_fraction_ = 0;  // the wait fraction behind the last decision
  bool diverged_ = false;     // whether optimizer states may differ between ranks
  bool anchored_ = false;     // whether models have been averaged
  long until_probe_ = 0;      // averages
  long fast_probes_ = 0;      // consecutive
  long probe_step_ = -1;  // the last step that ran or reported a probe, whose timings would mislead `then_`
  long local_start_ = 0;  // the first step of `then_`; 0 in synchronous phases
  std::unique_ptr<ScheduleState> then_;
};

// Uses parallel SGD unless it spends too much time waiting for the network.
class Trial final : public ForwardingSchedule {
 public:
  explicit Trial(Args& args) {
    rule_.steps =
        args.integer("steps", 20, "Number of initial steps that average gradients and measure the network",
                     between(2, 1e9));
    rule_.wait_fraction = args.number(
        "wait_fraction", 0.2, "Fraction of a step spent waiting for the network at which `then` takes over",
        between(0, 1));
    then_ = schedules().make(args.policy("then", "budget(initial_period=4, min_period=4)",
                                         "Schedule to use while the network is slow"));
  }

  std::unique_ptr<ScheduleState> start(const Horizon& horizon) const override {
    return std::make_unique<TrialState>(rule_, *then_, horizon);
  }
  long min_period() const override { return std::min(then_->min_period(), rule_.steps); }
  bool averages_gradients() const override { return true; }
  bool wants_times() const override { return true; }
  bool wants_wait_fraction() const override { return true; }
  bool is_adaptive() const override { return true; }

 private:
  TrialRule rule_{};
};

class GrowingState final : public ScheduleState {
 public:
  explicit GrowingState(std::vector<long> ends) : ends_(std::move(ends)) {}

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
  void serialize(Archive& archive) override {
    auto round = static_cast<std::int64_t>(round_);
    archive.scalar("round", round);
    round_ = static_cast<std::size_t>(round);
  }

 private:
  std::vector<long> ends_;  // the step count after which each round ends
  std::size_t round_ = 0;
};

// LUPA-SGD (Haddadpour et al. 2019): period i is initial_period * (1 + i * growth). The cumulative sums are
// rounded, so errors do not accumulate.
class Growing final : public Schedule {
 public:
  explicit Growing(Args& args)
      : initial_period_(args.integer("initial_period", 91, "Initial period in steps", between(1, 1e9))),
        growth_(args.number("growth", 0,
                            "Increase per period, as a multiple of the initial period; 0 chooses it so that "
                            "the rounds fill the run",
                            between(0, 1e3))),
        rounds_(args.integer("rounds", 10, "Number of global averages; the last is at the end of the run",
                             between(1, 1e3))) {}

  std::unique_ptr<ScheduleState> start(const Horizon& horizon) const override {
    return std::make_unique<GrowingState>(ends(horizon.steps));
  }
  long min_period() const override { return initial_period_; }
  bool depends_on_run_length(const Horizon& /*known*/) const override { return true; }

 private:
  // Solves sum over i < rounds of initial_period * (1 + i * growth) = steps for a nonnegative growth.
  double growth(long steps) const {
    if (growth_ > 0 || rounds_ == 1) return growth_;
    const double constant = static_cast<double>(initial_period_) * static_cast<double>(rounds_);
    return std::max(0.0, 2 * (static_cast<double>(steps) / constant - 1) / static_cast<double>(rounds_ - 1));
  }

  // The last period extends to the end of the run and absorbs any remainder shorter than the initial period.
  std::vector<long> ends(long steps) const {
    const double slope = growth(steps);
    std::vector<long> result;
    double sum = 0;
    for (long i = 0; i < rounds_; ++i) {
      sum += static_cast<double>(initial_period_) * (1 + static_cast<double>(i) * slope);
      const long end = std::lround(sum);
      const bool last = i + 1 == rounds_ || steps - end < initial_period_;
      result.push_back(steps > 0 && last ? steps : end);
      if (steps > 0 && last) break;
    }
    return result;
  }

  long initial_period_;
  double growth_;
  long rounds_;
};

class StagesState final : public ScheduleState {
 public:
  StagesState(const std::vector<double>& steps, const std::vector<double>& periods)
      : steps_(steps), periods_(periods) {}

  SyncAction at(long step) override {
    while (stage_ + 1 < steps_.size() && static_cast<double>(step) >= steps_[stage_ + 1]) ++stage_;
    if (step - last_average_step_ < period()) return SyncAction::none;
    last_average_step_ = step;
    return SyncAction::parameters;
  }
  long period() const override { return static_cast<long>(periods_[stage_]); }
  void serialize(Archive& archive) override {
    archive.scalar("last_average_step", last_average_step_);
    auto stage = static_cast<std::int64_t>(stage_);
    archive.scalar("stage", stage);
    stage_ = static_cast<std::size_t>(stage);
  }

 private:
  const std::vector<double>&steps_, &periods_;
  std::size_t stage_ = 0;
  long last_average_step_ = -1;
};

// A piecewise constant period, which can replay the decisions of an adaptive schedule.
class Stages final : public Schedule {
 public:
  explicit Stages(Args& args)
      : steps_(args.number_list("steps", std::vector<double>{0}, "First step of each stage, starting with 0",
                                at_least(0))),
        periods_(args.number_list("periods", std::vector<double>{16}, "Period of each stage in steps",
                                  at_least(1))) {
    const bool increasing =
        std::adjacent_find(steps_.begin(), steps_.end(), std::greater_equal<>()) == steps_.end();
    if (steps_.size() != periods_.size() || steps_.empty() || steps_.front() != 0 || !increasing) {
      fail(
          "stages: steps must start at 0, increase, and have the same length as periods, got lengths {} and "
          "{}; write stages(steps=[0, 1000], periods=[4, 16])",
          steps_.size(), periods_.size());
    }
  }

  std::unique_ptr<ScheduleState> start(const Horizon& /*horizon*/) const override {
    return std::make_unique<StagesState>(steps_, periods_);
  }
  long min_period() const override {
    return static_cast<long>(*std::min_element(periods_.begin(), periods_.end()));
  }

 private:
  std::vector<double> steps_, periods_;
};

}  // namespace
}  // namespace schedule

const Registry<Schedule>& schedules() {
  using namespace schedule;
  static const RegistryEntry<Schedule> items[] = {
      {"never", "No global averaging", make<Never>},
      {"every", "Global averaging with a fixed period", make<Every>},
      {"warmup", "Gradient averaging at first, then another schedule", make<Warmup>},
      {"growing", "Linearly growing periods that fill the run (LUPA-SGD)", make<Growing>},
      {"lupa", "The period grows as the loss decreases, with exponent 1/3 (adaptive LUPA-SGD)", lupa},
      {"aga", "The period grows as the loss decreases, with exponent 1/4 (Gossip-AGA)", aga},
      {"variance", "The period adapts to keep the consensus distance at a sampled level (ADPSGD)", variance},
      {"adacomm", "The period shrinks as the loss decreases, with exponent 1/2 (AdaComm)", adacomm},
      {"qsr", "The period grows with the inverse square of the learning rate (QSR)", qsr},
      {"fda", "Global averaging whenever the drift exceeds a threshold (FDA)", fda},
      {"budget", "The period adapts to limit the fraction of time spent waiting for averages", budget},
      {"trial", "Parallel SGD while the network is fast, otherwise another schedule", make<Trial>},
      {"stages", "A given period for each range of steps", make<Stages>},
  };
  static constexpr Registry<Schedule> registry("schedule", items);
  return registry;
}

}  // namespace tacit
