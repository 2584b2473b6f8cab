// Schedules decide when all nodes average. A ScheduleConfig holds the configuration; a ScheduleState holds
// the state of a run, which is identical on all nodes.
#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <string_view>

#include "base/archive.h"
#include "base/registry.h"

namespace tacit {

enum class SyncAction : unsigned char {
  none,        // no global average; gossip if there is a topology
  gradients,   // all-reduce the gradients before the update
  parameters,  // average the parameters after the update, instead of gossip
  blocking,  // like `parameters`, but it and any in-flight round complete in this step regardless of `delay`
  exact,     // like `blocking`, but uncompressed, because the shared model may be far from the model
};

// The properties of a run that are known when a schedule starts.
struct Horizon {
  long steps = 0;            // length of the run
  long steps_per_epoch = 0;  // 0 if the task has no epochs
  int nodes = 1;
  long first_step = 0;  // the run's step at which the schedule starts
};

// The properties of the link and of the work that determine which rounds are affordable.
struct LinkStats {
  double elements = 0;          // of the model
  double latency_s = 0;         // one way
  double s_per_byte = 0;        // sent by a node
  double step_s = 0;            // of the slowest node
  double codec_s = 0;           // the part of a round's compression time that is independent of message size
  bool overlaps = false;        // rounds make progress while nodes compute
  bool is_first_step = false;   // `step_s` may include start-up work such as compilation
  double overhead_s = 0;        // the part of a round's time that is independent of the model's size
  double gradient_buckets = 1;  // all but the last can be sent during the backward pass
  double reserved = 0;          // the fraction of the link that other traffic needs
};

// The timing of the previous average.
struct RoundTimes {
  double bytes = 0;  // of one message; 0 if there is no measurement
  // The shortest times that any node measured after sending, which excludes waiting for a slow node.
  double received_s = 0;           // until all messages had arrived
  double confirmed_s = 0;          // until its own were confirmed; a lower bound
  double step_s = 0, codec_s = 0;  // of the slowest node
  bool overlaps = false;
  double jitter_s = 0;  // the operating system may add this much to a time
  double reserved = 0;  // see LinkStats
};

// How compressed messages are averaged. See SparseAllReduce.
enum class Slicing : unsigned char {
  none,        // all-gather
  two_passes,  // reduce-scatter, then all-gather
  pipelined,   // the all-gather is part of the next round
};

// The message size, overlap and pattern of an average, if the schedule chooses them.
struct MessagePlan {
  double bits = 0;  // per element
  bool overlaps = false;
  bool scatters = false;  // uses a reduce-scatter instead of an all-gather

  bool operator==(const MessagePlan&) const = default;
};

// The decisions of a schedule that `adapts_to_link`.
struct RoundPlan {
  long period = 1;
  MessagePlan message;  // of zero bits if gradients are averaged

  // Returns the steps from sending an update until it is applied.
  [[nodiscard]] long delay() const { return message.overlaps ? (message.scatters ? 2 : 1) * period : 0; }
  bool operator==(const RoundPlan&) const = default;
};

// Statistics from a global average, bitwise identical on all nodes.
struct AverageStats {
  long step;
  double loss;  // mean over nodes of the mean batch loss since the previous average (see `wants_last_loss`)
  // Mean of |x_i - mean x|^2 over the contributing nodes before averaging. NaN unless
  // `wants_consensus_distance`.
  double consensus_distance;
  double lr;                 // current learning rate
  double previous_lr = lr;   // learning rate of the previous step, or 0 if there was none
  double compute_s = 0;      // per step; 0 unless `wants_times`
  double wait_s = 0;         // total since the previous average; 0 unless `wants_times`
  long in_flight_steps = 0;  // 0 for a blocking average
  RoundTimes times = {};     // if the schedule `adapts_to_link`
};

// The reason for the current period, such as {"loss ratio", 0.31}.
struct Reason {
  std::string_view label;
  double value = 0;
};

// What a schedule's plan needs to reach a loss, relative to synchronous training on an infinitely fast link.
struct Forecast {
  double steps = 1, time = 1;
  double all_reduce_steps = 0;  // the time of a float32 all-reduce, in steps; 0 if it is unknown
};

// Every node runs its own copy, and all copies make the same decisions.
class ScheduleState {
 public:
  virtual ~ScheduleState() = default;
  // Returns the synchronization for `step`. Called once per step, in order.
  virtual SyncAction at(long step) = 0;
  virtual void on_average(const AverageStats& /*stats*/) {}
  // Receives an upper bound on the previous step's consensus distance, if the schedule `wants_drift`.
  virtual void on_drift(double /*bound*/) {}
  // Returns whether the nodes must measure the link and call `on_probe` before the next call of `at`.
  [[nodiscard]] virtual bool wants_probe() const { return false; }
  virtual void on_probe(const LinkStats& /*link*/) {}
  // Receives the fraction of the previous `gradients` step spent on the network, if the schedule
  // `adapts_to_link`.
  virtual void on_wait_fraction(double /*wait_fraction*/) {}
  [[nodiscard]] virtual MessagePlan message_plan() const { return {}; }
  [[nodiscard]] virtual Forecast forecast() const { return {}; }
  // Returns true only if the next call of `at` will return SyncAction::gradients.
  [[nodiscard]] virtual bool averages_next_gradient() const { return false; }
  // Reports that optimizer states may now differ between ranks. Called between steps, on all ranks.
  virtual void stop_averaging_gradients() {}
  // Returns the current number of steps between global averages, for logging, or 0 if none will follow.
  [[nodiscard]] virtual long period() const = 0;
  // Returns how many steps an average started now stays in flight, given a nonzero `delay`.
  [[nodiscard]] virtual long in_flight_steps(long delay) const { return delay; }
  // Returns the reason for the most recent change of the period.
  [[nodiscard]] virtual Reason reason() const { return {"schedule", 0}; }
  virtual void serialize(Archive& /*archive*/) {}
};

struct ScheduleConfig {
  long min_period = 1;
  // Whether the schedule ever requests these averages.
  bool averages_parameters = true;
  bool averages_gradients = false;
  // Whether decisions depend on measurements, in which case runs stacked into one vector would interfere.
  bool is_adaptive = false;
  // Whether a user has defined it, so that the nodes must compare their decisions.
  bool is_extension = false;
  // Whether it measures the link and chooses a MessagePlan.
  bool adapts_to_link = false;
  // The measurements that nodes must provide.
  bool wants_consensus_distance = false;
  bool wants_times = false;
  bool wants_drift = false;
  bool wants_loss = false;
  bool wants_last_loss = false;  // AverageStats::loss covers only the last batch
  // The parts of the Horizon that must be known.
  bool needs_run_length = false;
  bool needs_run_length_or_epochs = false;
  // Creates the state of a run.
  std::function<std::unique_ptr<ScheduleState>(const Horizon&)> start = nullptr;

  // Returns whether the schedule depends on the length of the run, given the rest of `known`.
  [[nodiscard]] bool depends_on_run_length(const Horizon& known) const {
    return needs_run_length || (needs_run_length_or_epochs && known.steps_per_epoch == 0);
  }
};

// Returns `schedule` with a `start` function that constructs State(horizon, config...).
template <class State, class... Config>
std::unique_ptr<ScheduleConfig> make_schedule(ScheduleConfig schedule, Config... config) {
  schedule.start = [=](const Horizon& horizon) { return std::make_unique<State>(horizon, config...); };
  return std::make_unique<ScheduleConfig>(std::move(schedule));
}

const Registry<ScheduleConfig>& schedules();

}  // namespace tacit
