// Detects collective calls that only some ranks of a training script make.
#pragma once

#include <functional>
#include <map>
#include <optional>
#include <span>
#include <string>
#include <thread>
#include <vector>

#include "backends/backend.h"
#include "backends/position.h"
#include "base/mutex.h"

namespace tacit {

// Publishes this rank's position and compares it with the other ranks' while a collective call waits. If a
// rank can no longer make the call, the run fails. If it may only be slow, a warning goes to stderr. On
// backends without a PositionStore, only ranks that enter different calls are detected. Thread-safe.
class CollectiveMonitor {
 public:
  // Sums the values over all ranks, in place.
  using Sum = std::function<void(std::span<double>)>;

  // Fails a call with `message` once no rank has made a step for `timeout_s`. The message also replaces the
  // usual one for a mismatch. No limit if `timeout_s` is 0.
  struct Limit {
    double timeout_s;
    std::string message;
  };

  // `backend` must outlive the monitor.
  explicit CollectiveMonitor(Backend& backend);

  // Calls `Backend::rendezvous` and reports the ranks that are late for it.
  void rendezvous(const std::vector<ConfigEntry>& entries);
  // Restarts the counters for the current members. Throws RuntimeError after a mismatch.
  void begin_generation();
  // Counts a step of the script. Throws RuntimeError after a mismatch.
  void count_step();
  // Returns once all ranks have entered `call` after the same step. Throws RuntimeError if they never will.
  // `step` is used in messages only.
  void expect_all_ranks(const std::string& call, long step, const Sum& sum, const Limit& limit);
  // Records that the script has entered end(), and so makes no more steps or collective calls.
  void end();

  // Records whether the script is blocked in the library. Only then does a watchdog thread check on the other
  // ranks; clearing the flag waits for a running check.
  void set_blocked(bool blocked);

 private:
  enum class Kind : unsigned char { start, call, end };
  struct Wait {
    Kind kind;
    std::string call;
    long step;
    double since_s;
    Limit limit = {};
    double checked_s = since_s;
    std::vector<Position> seen = {};  // of the other ranks, at the last check
  };

  void watch(const std::stop_token& stop);
  void poll() TACIT_REQUIRES(mutex_);
  void publish() TACIT_REQUIRES(mutex_);
  void check(double now_s) TACIT_REQUIRES(mutex_);
  void warn_if_overdue(const std::vector<int>& late, double waited_s) TACIT_REQUIRES(mutex_);
  void abort_run(const std::string& reason) TACIT_REQUIRES(mutex_);
  void throw_if_aborted() const TACIT_REQUIRES(mutex_);

  Backend& backend_;
  PositionStore* const store_;  // may be null

  Mutex mutex_;
  std::vector<int> members_ TACIT_GUARDED_BY(mutex_);
  int rank_ TACIT_GUARDED_BY(mutex_) = 0;  // in the launcher's numbering
  Position position_ TACIT_GUARDED_BY(mutex_){1};
  std::optional<Wait> wait_ TACIT_GUARDED_BY(mutex_);
  std::map<std::string, int> warnings_ TACIT_GUARDED_BY(mutex_);  // printed so far, by call
  std::string failure_ TACIT_GUARDED_BY(mutex_);
  std::vector<double> call_ids_;  // a member, because the backend may still refer to it after a failure
  bool is_blocked_ = false;
  std::jthread watchdog_;  // last, so that it stops before the other members are destroyed
};

}  // namespace tacit
