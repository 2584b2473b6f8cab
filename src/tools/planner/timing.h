// Predicts the run time of a method by replaying its message pattern on the clocks of the `sim` backend,
// without any tensors. The times equal those of a `sim` run, but this scales to thousands of nodes.
#pragma once

#include "method/method.h"
#include "runner/run.h"
#include "simulator/communication_plan.h"

namespace tacit {

// All times except `time_s` are means over nodes.
struct Timing {
  long steps = 0;
  double time_s = 0;      // total time of the slowest node
  double computed_s = 0;  // in local steps
  double codec_s = 0;     // encoding and decoding
  double comm_s = 0;      // with messages or an all-reduce in flight
  double waited_s = 0;    // exposed waiting for other nodes and the network

  [[nodiscard]] double step_s() const { return time_s / static_cast<double>(steps); }
  [[nodiscard]] double exposed_s() const { return waited_s / static_cast<double>(steps); }
};

// Assumes that loss-adaptive schedules keep their initial period.
Timing simulate_timing(const MethodConfig& method, const Layout& layout, const Cluster& cluster, long steps);

// Returns the first host of a cluster, with the nodes that it has.
Cluster one_machine_of(Cluster cluster);

// Measured and predicted seconds per step, averaged over nodes.
struct TimeBreakdown {
  double step_s = 0, computed_s = 0, mixed_s = 0, waited_s = 0;
  double predicted_s = 0;  // predicted waiting time, given the measured compute and mixing times
  std::string reason;      // why the prediction differs; empty if it is close
};
TimeBreakdown time_breakdown(const TaskRun& run, const Cluster& cluster, const Summary& summary,
                             const RankStats& stats);

std::string text_of(const TimeBreakdown& breakdown);

}  // namespace tacit
