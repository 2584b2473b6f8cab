// Per-node activity timelines for a window of steps, exported in the Chrome trace format.
#pragma once

#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "session/trainer.h"

namespace tacit {

struct Interval {
  double from_s = 0, to_s = 0;
  std::int32_t step = 0;
  Activity what{};
  bool waits = false;  // waiting for the activity's input
};

class Track {
 public:
  // Limit over all nodes, which keeps the file small enough to open. Later intervals are dropped.
  static constexpr std::size_t most_intervals = 100000;

  Track(const Window& window, int nodes);

  // Any wait is placed at the start of the activity.
  struct Times {
    double began_s, waited_s, ended_s;
  };
  void add(long step, Activity what, const Times& times);

  [[nodiscard]] std::span<const Interval> intervals() const { return intervals_; }
  [[nodiscard]] std::size_t room() const { return room_; }

 private:
  void add(const Interval& interval);

  Window window_;
  std::size_t room_;
  std::vector<Interval> intervals_;
};

// One node's timeline. Adding `clock_offset_s` converts its times to rank 0's clock.
struct RankTrack {
  std::string host;
  double shift_s = 0;
  std::vector<Interval> intervals;
  bool full = false;  // later intervals were dropped
};

// Returns JSON for chrome://tracing and ui.perfetto.dev, with one process per rank and times relative to the
// first interval.
std::string chrome_trace(std::span<const RankTrack> ranks);

// Wraps a trainer so that it records a timeline and, after training, sends it to rank 0, which writes
// trace.json.
std::unique_ptr<NodeProgram> traced(std::unique_ptr<Trainer> trainer, const RunConfig& run, Engine& engine);

}  // namespace tacit
