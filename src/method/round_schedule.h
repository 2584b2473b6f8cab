// Which rounds a step has: a schedule at work on a model that may be averaged in fragments, and what its
// rounds in flight hold up. A node plays what is said here, a timetable foretells it.
#pragma once

#include <algorithm>
#include <memory>
#include <vector>

#include "method/method.h"

namespace tacit {

struct Fragment {
  std::size_t offset = 0;
  Layout layout;  // of its own numbers, from 0

  [[nodiscard]] Buffer of(Buffer buffer) const {
    return buffer.size == 0 ? buffer : buffer.part(offset, layout.size());
  }
};

// `count` pieces of about the same size, cut between rows of matrices and anywhere in single rows.
std::vector<Fragment> cut(const Layout& layout, long count);

// Whether what arrives replaces the local value but for the share `merge`; else local steps made meanwhile
// are kept.
inline bool streams(const Recipe& recipe) {
  return recipe.fragments > 1 || recipe.merge > 0;
}
inline double merged(const Recipe& recipe, double agreed, double own) {
  return (1 - recipe.merge) * agreed + recipe.merge * own;
}

// With which of a graph's rounds neighbours mix in a step: where gossip is seldom or in flight, the hops of a
// graph that changes follow its rounds, not the steps.
inline long graph_round(const Recipe& recipe, long step) {
  return step / std::max(recipe.gossip_every, recipe.lag);
}

enum class Opens : unsigned char { nothing, gossip, average };

struct StepRounds {
  Due due = Due::nothing;        // by the schedule
  bool lands = false;            // a round of parameters is back from flight, and heard before another opens
  Opens opens = Opens::nothing;  // of parameters
  std::size_t fragment = 0;      // that is averaged
  bool flies = false;            // the round that opens completes in a later step

  // Returns whether the time that this step waits measures the network.
  [[nodiscard]] bool timed() const { return due == Due::gradients || due == Due::blocking; }
};

// With lag at most one round of parameters is in flight. An average that falls due meanwhile is owed, and
// goes next.
struct Flight {
  bool open = false, owes_average = false;
  long left = 0, due = 0;  // the steps in which it leaves and lands
};

// The period has changed, or there is a reason why it stays.
struct PeriodStep {
  long step = -1;  // steps completed; -1: it never has
  long from = 0, to = 0;
  Reason reason;
};

class RoundSchedule {
 public:
  RoundSchedule(const Method& method, const Horizon& horizon);
  // Anew, for the steps from this one on.
  void begin(long step);

  // Called once a step, in order.
  StepRounds at(long step);
  // What is left to hear and to say at the end of a run.
  StepRounds end();
  // Between steps; whoever keeps the rounds saves it with them.
  [[nodiscard]] Flight& flight() { return flight_; }
  void learn(Agreed agreed) {
    agreed.step -= begun_;
    agreed.flown = flown_;
    state_->learn(agreed);
  }
  void hear(Drift drift) { state_->hear(drift); }
  // Passes a measurement to the schedule; 0 means that there is none.
  void observe(long step, double wait_share) {
    if (wait_share > 0) state_->observe(step - begun_, wait_share);
  }
  void optimizers_diverged() { state_->optimizers_diverged(); }
  // Notes what this step has decided about the period.
  void close(long step);

  [[nodiscard]] long period() const { return state_->period(); }
  [[nodiscard]] const PeriodStep& change() const { return change_; }
  void carry(Archive& archive);

 private:
  [[nodiscard]] Due due(long step);
  // Whether the schedule says for how long an average is in flight.
  [[nodiscard]] bool stays_in_flight() const;

  const Method& method_;
  const Horizon horizon_;
  const long fragments_;
  const long spacing_;  // between fragments
  std::unique_ptr<ScheduleState> state_;
  long begun_ = 0;            // the step that the schedule takes for its first
  long period_;               // after the last step
  std::size_t fragment_ = 0;  // to be averaged next
  Flight flight_;
  long flown_ = 0;  // steps that the last one was in flight, if the schedule had said so
  std::string_view reason_ = "schedule";  // of the present period
  PeriodStep change_;
};

}  // namespace tacit
