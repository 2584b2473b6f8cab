// How far each rank's training script has advanced, readable even while that rank is blocked.
#pragma once

#include <cstdint>

namespace tacit {

// A rank's position in its training script. The counters restart with each generation of members.
struct Position {
  std::uint32_t generation = 0;  // 0: the rank has not published a position
  std::int64_t steps = 0;        // steps that it has begun
  std::int64_t calls = 0;        // collective calls that it has entered
  bool ended = false;            // it has entered end()

  bool operator==(const Position&) const = default;
};

// Implemented by backends that can share positions outside of their data connections. Its functions may be
// called from any thread, one call at a time.
class PositionStore {
 public:
  // Publishes this rank's position. A backend may drop an update, so callers repeat it while they wait.
  virtual void publish_position(const Position& position) = 0;
  // Returns a position that `rank` (in the launcher's numbering) has published, not necessarily the latest.
  [[nodiscard]] virtual Position position_of(int rank) = 0;

 protected:
  ~PositionStore() = default;
};

}  // namespace tacit
