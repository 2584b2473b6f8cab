// Building blocks shared by all kinds of round.
#pragma once

#include <algorithm>
#include <array>
#include <cmath>

#include "backends/engine.h"

namespace tacit {

// An engine that copies needs receive buffers of the size of a round. A blocking round of a large
// uncompressed vector therefore runs in segments, each of which waits for the one before it.
inline int segment_count(Buffer vector) {
  constexpr std::size_t max_segment_size = std::size_t{1} << 25;
  return std::max(1, static_cast<int>((vector.size + max_segment_size - 1) / max_segment_size));
}

// Whether a round is open, and the phase in which it last sent. A round cannot complete in that phase.
struct RoundStatus {
  bool open = false;
  long phase = -1;

  void mark_sent(long now) { *this = {true, now}; }
  [[nodiscard]] bool sent_in(long now) const { return open && phase == now; }
};

// An all-reduce of two scalars over all nodes.
struct ScalarRound {
  RoundStatus status;
  std::array<double, 2> scalars{};  // the sums, once wait() has returned
  Request request;

  void open(Engine& engine, long step, long phase, std::array<double, 2> values) {
    scalars = values;
    request = engine.all_reduce({Channel::schedule, step, {}, scalars, {0, 1, engine.size()}});
    status.mark_sent(phase);
  }
  // Waits for the sums. The round stays open.
  void wait() {
    if (request.is_open()) request.finish();
  }
  // Waits for the sums. Returns false if the round was not open.
  bool close() {
    wait();
    return std::exchange(status.open, false);
  }
};

// Four flags that are piggybacked on every global round and summed over nodes. They are packed into two
// doubles, which is exact for up to 2^26 nodes.
struct Votes {
  double stop = 0;
  double abstained = 0;  // the node has zero weight in this average
  double out_of_data = 0, not_finite = 0;

  static constexpr double base = 0x1p26;

  [[nodiscard]] std::array<double, 2> pack() const {
    return {stop + base * abstained, out_of_data + base * not_finite};
  }
  static Votes unpack(double first, double second) {
    const double abstentions = std::floor(first / base);
    const double not_finites = std::floor(second / base);
    return {first - base * abstentions, abstentions, second - base * not_finites, not_finites};
  }
};

}  // namespace tacit
