// Per-node activity timelines for a window of steps, exported in the Chrome trace format.
#pragma once

#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "runner/trainer.h"

namespace tacit {

struct TraceInterval {
  double start_s = 0, end_s = 0;
  std::int32_t step = 0;
  Activity activity{};
  bool waiting = false;  // waiting for the activity's input
};

class Timeline {
 public:
  // Limit over all nodes, which keeps the file small enough to open. Later intervals are dropped.
  static constexpr std::size_t max_intervals = 100000;

  Timeline(const StepRange& window, int nodes);

  // Any wait is placed at the start of the activity.
  struct Times {
    double start_s, wait_s, end_s;
  };
  void add(long step, Activity activity, const Times& times);

  [[nodiscard]] std::span<const TraceInterval> intervals() const { return intervals_; }
  [[nodiscard]] std::size_t capacity() const { return capacity_; }

 private:
  void add(const TraceInterval& interval);

  StepRange window_;
  std::size_t capacity_;
  std::vector<TraceInterval> intervals_;
};

// One node's timeline. Adding `clock_offset_s` converts its times to rank 0's clock.
struct RankTimeline {
  std::string host;
  double clock_offset_s = 0;
  std::vector<TraceInterval> intervals;
  bool truncated = false;  // later intervals were dropped
};

// Returns JSON for chrome://tracing and ui.perfetto.dev, with one process per rank and times relative to the
// first interval.
std::string chrome_trace(std::span<const RankTimeline> ranks);

// Wraps a trainer so that it records a timeline and, after training, sends it to rank 0, which writes
// trace.json.
std::unique_ptr<NodeProgram> with_tracing(std::unique_ptr<Trainer> trainer, const RunConfig& run,
                                          Engine& engine);

}  // namespace tacit
