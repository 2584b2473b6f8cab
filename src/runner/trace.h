// What each node did when, for the steps that a trace is asked for, as a file in Chrome's format.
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
  bool waits = false;  // for what it takes to do that
};

class Track {
 public:
  // Of all nodes together; what comes after them is left out, so that a file stays small enough to open.
  static constexpr std::size_t most_intervals = 100000;

  Track(const Window& window, int nodes);

  // Waiting comes first wherever something is waited for.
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

// A node's track, with what must be added to its times to have them by the clock of rank 0.
struct RankTrack {
  std::string host;
  double shift_s = 0;
  std::vector<Interval> intervals;
  bool full = false;  // what came later has been left out
};

// Opens in chrome://tracing and ui.perfetto.dev: a process a rank, times from the first interval on.
std::string chrome_trace(std::span<const RankTrack> ranks);

// The same node, which keeps a track and brings it to rank 0 when it has done training; there trace.json is
// written.
std::unique_ptr<NodeProgram> traced(std::unique_ptr<Trainer> trainer, const RunConfig& run, Engine& engine);

}  // namespace tacit
