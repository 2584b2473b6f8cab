// A process's view of its job: the members, their status, and any failure or membership change. Thread-safe.
#pragma once

#include <atomic>
#include <condition_variable>
#include <functional>
#include <list>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "backends/tcp/network/messages.h"
#include "base/error.h"
#include "base/mutex.h"

namespace tacit::tcp {

// Thrown when the job continues without this otherwise healthy process: it was suspended or unreachable for
// too long, or the member that was admitting it failed. The process may rejoin with a new backend.
class LeftBehind final : public RuntimeError {
 public:
  explicit LeftBehind(const std::string& message) : RuntimeError(message, ErrorKind::peer_lost) {}
};
// Begins the message of a failure whose kind is ErrorKind::evicted.
inline const std::string eviction_notice = "this rank was evicted from the job";
// Throws LeftBehind for an eviction, and RuntimeError otherwise.
[[noreturn]] void throw_failure(const std::string& failure, ErrorKind kind);

// Of a vote. All voters that remain members learn the same one.
enum class Outcome : unsigned char {
  pending,
  committed,
  aborted,  // a new generation has begun first
};

class Membership {
 public:
  // `poll`, if set, is called about every 100 ms during `wait`.
  Membership(int rank, int size, std::function<void()> poll = {});
  [[nodiscard]] int rank() const { return rank_; }
  [[nodiscard]] int size() const { return static_cast<int>(entries_.size()); }

  void set_member(int rank, const Member& member, int port = 0);
  void set_member(const RankInfo& info) { set_member(info.rank, info.member, info.port); }
  // The reference stays valid even if another process takes over the rank.
  [[nodiscard]] const Member& member(int rank) const { return entry(rank).info.load()->member; }
  [[nodiscard]] int port(int rank) const { return entry(rank).info.load()->port; }
  // Store the job's configuration and rank 0's last broadcast, for ranks that join later.
  void set_config(const std::vector<ConfigEntry>& config);
  void set_broadcast(const std::string& text);
  [[nodiscard]] JoinResponse join_response() const;
  // Adopts the state of the job that this process is joining.
  void adopt(const JoinResponse& join_response);
  // Returns "rank 3 (host b, pid 41)", or as much of it as is known.
  [[nodiscard]] std::string describe_rank(int rank) const;

  // Set and return this rank's status. local_status() includes the time since it was set.
  void publish(const Status& status);
  void publish(const Position& position);
  [[nodiscard]] Status local_status() const;
  // Records a status that another rank reported `age_s` seconds ago.
  void record_status(int rank, const Status& status, double age_s);
  [[nodiscard]] StatusReport last_report(int rank) const;
  // Return the last known status of one rank, or of all other ranks, one per line.
  [[nodiscard]] std::string last_status(int rank) const;
  [[nodiscard]] std::string describe_others() const;
  // See Transport::peer_bytes_transferred().
  [[nodiscard]] double peer_bytes_transferred() const;

  // Records the first failure and wakes all waiters.
  void fail(const std::string& message, ErrorKind kind = ErrorKind::peer_lost);
  [[nodiscard]] std::optional<std::string> failure() const;
  [[nodiscard]] ErrorKind failure_kind() const { return failure_kind_; }
  // Records a membership change. Waiters throw MembershipChanged until take_change() is called.
  void set_generation(const Generation& next);
  [[nodiscard]] bool has_pending_change() const { return change_pending_; }
  Generation take_change();
  // Return the latest generation and the latest one that all of its members have started.
  [[nodiscard]] Generation generation() const;
  [[nodiscard]] Generation started_generation() const;
  // Records that all members have entered the given start round.
  void mark_started(std::uint64_t round);
  // Records the coordinator's commit of a ballot for which this rank has voted.
  void commit(std::uint64_t ballot);
  // Waits for the outcome of this rank's vote, and forgets it. Throws RuntimeError if the job fails first.
  Outcome await_outcome(const Vote& vote, double seconds);
  // Sets a callback for failures and membership changes, which runs immediately if the job has already
  // failed. Passing nullptr removes it and waits for any running call.
  void on_change(std::function<void()> callback);
  // Returns true if the job fails within `seconds`.
  bool fails_within(double seconds);

  // Runs `edit` under the mutex and wakes the threads in wait().
  void update(const std::function<void()>& edit);
  // Returns true once `ready` holds, or false on timeout. Throws RuntimeError if the job fails, and
  // MembershipChanged if its membership changes.
  bool wait(const std::function<bool()>& ready, double seconds);

 private:
  struct MemberEntry {
    std::atomic<const RankInfo*> info;  // points into `known_`
    Status status;
    bool reported = false;     // has reported a status
    double reported_at_s = 0;  // local time of the last report
  };
  [[nodiscard]] const MemberEntry& entry(int rank) const { return entries_[static_cast<std::size_t>(rank)]; }

  const int rank_;
  const std::function<void()> poll_;
  mutable Mutex mutex_;
  std::condition_variable changed_;
  std::vector<MemberEntry> entries_;
  std::list<RankInfo> known_ TACIT_GUARDED_BY(
      mutex_);  // all past and present members; never modified once added
  std::vector<ConfigEntry> config_ TACIT_GUARDED_BY(mutex_);
  std::string last_broadcast_ TACIT_GUARDED_BY(mutex_);
  Position position_ TACIT_GUARDED_BY(mutex_);  // this rank's position
  std::optional<std::string> failure_ TACIT_GUARDED_BY(mutex_);
  std::atomic<ErrorKind> failure_kind_{ErrorKind::peer_lost};
  Generation newest_ TACIT_GUARDED_BY(mutex_);
  Generation started_ TACIT_GUARDED_BY(mutex_);
  std::set<std::uint64_t> committed_ TACIT_GUARDED_BY(mutex_);  // ballots
  std::atomic<bool> change_pending_{false};
  Mutex callback_mutex_;
  std::function<void()> on_change_ TACIT_GUARDED_BY(callback_mutex_);
};

}  // namespace tacit::tcp
