// Chooses the rounds with which training reaches a loss soonest. See docs/concepts/update-rule.md.
//
// All nodes must make the same choice, so the only function used is sqrt, which rounds identically
// everywhere.
#pragma once

#include <optional>

#include "algorithms/schedule/schedule.h"

namespace tacit::schedule {

inline constexpr double backward_fraction = 2.0 / 3;  // of a step's computation

// Returns the bits per parameter above which a larger message no longer lowers the loss.
double useful_bits(long period);

// What infrequent, late and compressed averages cost in steps.
struct StepModel {
  // `delay` is the number of steps until an average is applied. `sensitivity` scales the cost.
  StepModel(int nodes, double period, double delay, double sensitivity = 1);

  // Returns the steps to reach a loss, relative to synchronous training, given the bits per element and
  // round.
  [[nodiscard]] double ratio(double bits) const;

  double staleness, compression;  // the squared ratio is staleness + compression / bits
};

struct PlanLimits {
  double sensitivity;      // see StepModel
  double max_bytes_per_s;  // sent by each node
  long max_period;
  int nodes = 1;
  double fixed_bytes = 140;  // of every message, for its scalars
};

// Predicts the slowdown of a plan: its time to a loss, relative to synchronous training on an infinitely fast
// link.
class RoundPlanner {
 public:
  RoundPlanner(const PlanLimits& limits, const LinkStats& link) : limits_(limits), link_(link) {}

  // Returns the best plan that sends sparse updates.
  [[nodiscard]] RoundPlan best() const;
  // Returns a better plan, or nothing if `current` is so close to the best that noise may explain the rest.
  [[nodiscard]] std::optional<RoundPlan> revise(const RoundPlan& current) const;
  [[nodiscard]] double slowdown(const RoundPlan& plan) const;
  // Returns the steps to reach a loss, relative to synchronous training.
  [[nodiscard]] double step_ratio(const RoundPlan& plan) const;

  [[nodiscard]] double all_reduce_s(double element_bytes) const;
  [[nodiscard]] double smallest_bits() const;
  // Returns the time to compress and apply a round, as a multiple of LinkStats::codec_s.
  [[nodiscard]] double codec_cost(const MessagePlan& message) const;

 private:
  [[nodiscard]] double s_per_byte() const { return link_.s_per_byte / (1 - link_.reserved); }
  [[nodiscard]] StepModel step_model(const RoundPlan& plan) const;
  [[nodiscard]] double elements_per_peer(const MessagePlan& message) const;
  [[nodiscard]] double sent_bytes(const MessagePlan& message) const;
  // Returns the time for which a round stops training, if an overlapped one arrives in time.
  [[nodiscard]] double pause_s(const MessagePlan& message) const;
  [[nodiscard]] long shortest_period(MessagePlan message) const;
  [[nodiscard]] double fitting_bits(const RoundPlan& plan) const;
  [[nodiscard]] RoundPlan with_best_bits(RoundPlan plan) const;

  PlanLimits limits_;
  LinkStats link_;
};

}  // namespace tacit::schedule
