// Determines the rounds of each step from the schedule, the fragments and the round in flight. Node executes
// these rounds, and CommunicationPlan predicts their cost.
#pragma once

#include <algorithm>
#include <memory>
#include <vector>

#include "method/method.h"

namespace tacit {

struct Fragment {
  std::size_t offset = 0;
  Layout layout;  // with offsets relative to the fragment

  [[nodiscard]] Chunk range() const { return {offset, layout.size()}; }
};

// Splits a layout into `count` fragments of similar size. Matrices are split only between rows.
std::vector<Fragment> split_layout(const Layout& layout, long count);

// Returns whether a delayed average replaces the local model, except for the fraction `merge`. Otherwise the
// local steps taken in the meantime are added to the average.
inline bool is_streaming(const Recipe& recipe) {
  return recipe.fragments > 1 || recipe.merge > 0;
}
// Blends a scalar of the average with the local one, as `merge` does with the model.
inline double merged(const Recipe& recipe, double average, double own) {
  return (1 - recipe.merge) * average + recipe.merge * own;
}

// Returns the index of the graph to use in a step. A time-varying graph advances once per gossip round, which
// with gossip_every or a delay is less than once per step.
inline long graph_round(const Recipe& recipe, long step) {
  return step / std::max(recipe.gossip_every, recipe.delay);
}

enum class RoundType : unsigned char { none, gossip, average };

struct StepRounds {
  SyncAction due = SyncAction::none;   // as requested by the schedule
  bool applies_delayed = false;        // the round in flight is applied, before another one opens
  RoundType starts = RoundType::none;  // the parameter round that opens
  std::size_t fragment = 0;            // the fragment to average
  bool is_delayed = false;             // the round that opens completes in a later step
  MessagePlan message;

  [[nodiscard]] Slicing slicing() const {
    return !message.scatters ? Slicing::none : is_delayed ? Slicing::pipelined : Slicing::two_passes;
  }
};

// The timing of the delayed round. At most one is in flight; an average that falls due in the meantime is
// pending and opens next.
struct DelayTiming {
  bool open = false, average_pending = false;
  long sent_step = 0, due_step = 0;
};

// A change of the period, of the message plan, or of the reason for them.
struct PeriodStep {
  long step = -1;  // completed steps; -1 if there has been no change
  long from = 0, to = 0;
  Reason reason;
  MessagePlan message = {};
};

class RoundSchedule {
 public:
  RoundSchedule(const MethodConfig& method, const Horizon& horizon);
  // Restarts the schedule at `step`.
  void begin(long step);

  // Returns the rounds of a step. Must be called once per step, in order.
  StepRounds at(long step);
  // Returns the steps for which the next round stays in flight, unless it blocks.
  [[nodiscard]] long delay() const;
  // Returns the rounds that remain at the end of a run.
  StepRounds end();
  // DelayedRound serializes the timing together with the round.
  [[nodiscard]] DelayTiming& delay_timing() { return delay_timing_; }
  // Passes statistics to the schedule, which counts steps from begin().
  void on_average(AverageStats stats) {
    stats.step -= start_step_;
    stats.in_flight_steps = last_delay_;
    state_->on_average(stats);
  }
  // Passes the result of a probe to the schedule, whose decision applies to `step` already.
  void on_probe(long step, const LinkStats& link) {
    state_->on_probe(link);
    close(step - 1);
  }
  // Returns whether `auto` has averaged gradients, which moves the model but not the shared model, since the
  // last completed average. The next average is then exact.
  [[nodiscard]] bool shared_model_is_stale() const { return shared_model_is_stale_; }
  void on_shared_model_updated() { shared_model_is_stale_ = false; }
  [[nodiscard]] ScheduleState& state() { return *state_; }
  // Records any change of the period in this step.
  void close(long step);

  [[nodiscard]] long period() const { return state_->period(); }
  [[nodiscard]] const PeriodStep& change() const { return change_; }
  void serialize(Archive& archive);

 private:
  [[nodiscard]] SyncAction due(long step);
  // A longer delay would hold up gossip or, with streaming, discard more local progress.
  [[nodiscard]] bool schedule_sets_delay() const {
    return !method_.gossips() && !is_streaming(method_.recipe);
  }

  const MethodConfig& method_;
  const Horizon horizon_;
  const long spacing_;  // steps between fragments
  std::unique_ptr<ScheduleState> state_;
  long start_step_ = 0;       // the schedule counts steps from here
  long period_;               // after the last step
  std::size_t fragment_ = 0;  // to be averaged next
  DelayTiming delay_timing_;
  long last_delay_ = 0;                   // of the last delayed round, if the schedule chose it
  std::string_view reason_ = "schedule";  // for the current period
  MessagePlan message_;                   // after the last step
  MessagePlan sent_;                      // of the last step
  bool shared_model_is_stale_ = false;
  PeriodStep change_;
};

}  // namespace tacit
