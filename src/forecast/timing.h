// How long a method takes on a network, without any vector: what it sends is played on the clocks of the
// world `sim`, thousands of nodes in the time that a run there takes for a few, and the same seconds as
// there.
#pragma once

#include "method/method.h"
#include "runner/run.h"
#include "world/sim.h"

namespace tacit {

struct Cluster {
  SimSettings world;
  bool early = false;  // gradients leave while others are computed, where their codec sends them in parts
};

// All of a node, mean over nodes, but for `time_s`.
struct Timing {
  long steps = 0;
  double time_s = 0;      // of the slowest node
  double computed_s = 0;  // in local steps
  double talked_s = 0;    // while its messages or an average were under way
  double waited_s = 0;    // for others and the network: what nothing hides

  [[nodiscard]] double step_s() const { return time_s / static_cast<double>(steps); }
  [[nodiscard]] double exposed_s() const { return waited_s / static_cast<double>(steps); }
};

// Periods that adapt to losses stay as they begin.
Timing simulate_timing(const Method& method, const Layout& layout, const Cluster& cluster, long steps);

// As modelled, or as a short survey finds the network (some hundredths of a second; all processes of the job
// must call it). Nothing where there is only one node, or where this process does not speak for all.
std::optional<Cluster> look_at_cluster(const Workload& workload);

// What a run took and what had been foretold, in seconds a step, mean over nodes.
struct TimeBreakdown {
  double step_s = 0, computed_s = 0, mixed_s = 0, waited_s = 0;
  double foretold_s = 0;  // of waiting, for nodes that compute and mix for as long as they did
  std::string why;        // they differ; empty where they hardly do
};
TimeBreakdown break_down(const Run& run, const Cluster& cluster, const Summary& summary, const Spent& spent);

std::string text_of(const TimeBreakdown& breakdown);

}  // namespace tacit
