// A process's view of its job: the members, their status, and any failure or membership change. Thread-safe.
#pragma once

#include <atomic>
#include <condition_variable>
#include <functional>
#include <list>
#include <mutex>
#include <optional>
#include <string>
#include <vector>

#include "base/error.h"
#include "world/tcp/messages.h"

namespace tacit::tcp {

// Thrown when the job continues without this otherwise healthy process: it was suspended or unreachable for
// too long, or the member that was admitting it failed. The process may rejoin with a new backend.
class LeftBehind final : public Error {
 public:
  explicit LeftBehind(const std::string& message) : Error(message, ErrorKind::peer_lost) {}
};
// Failures are sent as text, and this prefix identifies an eviction.
inline const std::string left_behind = "this rank was evicted from the job";
// Throws Evicted if `failure` describes an eviction, and Error otherwise.
[[noreturn]] void throw_failed(const std::string& failure, ErrorKind kind);

class Membership {
 public:
  // `poll`, if set, is called about every 100 ms during `wait`.
  Membership(int rank, int size, std::function<void()> poll = {});
  [[nodiscard]] int rank() const { return rank_; }
  [[nodiscard]] int size() const { return static_cast<int>(entries_.size()); }

  void introduce(int rank, const Member& member, int port = 0);
  void introduce(const Introduction& one) { introduce(one.rank, one.member, one.port); }
  // The reference stays valid even if another process takes over the rank.
  [[nodiscard]] const Member& member(int rank) const { return *entry(rank).member.load(); }
  [[nodiscard]] int port(int rank) const;
  [[nodiscard]] std::vector<Member> members() const;
  // Store the job's configuration and rank 0's last broadcast, for ranks that join later.
  void hold(const std::vector<Fact>& facts);
  void share(const std::string& text);
  [[nodiscard]] Welcome welcome() const;
  // Adopts the state of the job that this process is joining.
  void take(const Welcome& welcome);
  // Returns "rank 3 (host b, pid 41)", or as much of it as is known.
  [[nodiscard]] std::string who(int rank) const;

  // Set and return this rank's status. local_status() includes the time since it was set.
  void publish(const Status& status);
  void publish(const Position& position);
  [[nodiscard]] Status mine() const;
  // Records a status that another rank reported `age_s` seconds ago.
  void heard(int rank, const Status& status, double age_s);
  [[nodiscard]] Heard last_heard(int rank) const;
  // Return the last known status of one rank, or of all other ranks, one per line.
  [[nodiscard]] std::string last(int rank) const;
  [[nodiscard]] std::string others() const;
  // See Transport::peer_bytes_transferred().
  [[nodiscard]] double moved_elsewhere() const;

  // Records the first failure and wakes all waiters.
  void fail(const std::string& what, ErrorKind kind = ErrorKind::peer_lost);
  [[nodiscard]] std::optional<std::string> failure() const;
  [[nodiscard]] ErrorKind failure_kind() const { return failure_kind_; }
  // Records a membership change. Waiters throw MembershipChanged until take_change() is called.
  void regroup(const Generation& next);
  [[nodiscard]] bool regroups() const { return next_is_there_; }
  Generation take_regroup();
  // Return the latest generation and the latest one that all of its members have started.
  [[nodiscard]] Generation generation() const;
  [[nodiscard]] Generation begun() const;
  // Records that all members have entered the given start round.
  void begin(std::uint64_t round);
  // Sets a callback for failures and membership changes, which runs immediately if the job has already
  // failed. Passing nullptr removes it and waits for any running call.
  void on_failure(std::function<void()> call);
  // Returns true if the job fails within `seconds`.
  bool fails_within(double seconds);

  // Runs `edit` under the mutex and wakes the threads in wait().
  void change(const std::function<void()>& edit);
  // Returns true once `ready` holds, or false on timeout. Throws Error if the job fails, and
  // MembershipChanged if its membership changes.
  bool wait(const std::function<bool()>& ready, double seconds);

 private:
  struct Entry {
    std::atomic<const Member*> member;
    int port = 0;  // listening port
    Status status;
    bool spoke = false;     // has reported a status
    double heard_at_s = 0;  // local time of the last report
  };
  [[nodiscard]] const Entry& entry(int rank) const { return entries_[static_cast<std::size_t>(rank)]; }
  [[nodiscard]] std::string line(int rank) const;

  const int rank_;
  const std::function<void()> poll_;
  mutable std::mutex mutex_;
  std::condition_variable changed_;
  std::vector<Entry> entries_;
  std::list<Member> known_{1};  // all past and present members, after an empty placeholder
  std::vector<Fact> facts_;
  std::string shared_;
  Position position_;  // this rank's position
  std::optional<std::string> failure_;
  std::atomic<ErrorKind> failure_kind_{ErrorKind::peer_lost};
  Generation newest_, begun_;
  std::atomic<bool> next_is_there_{false};
  std::mutex calling_;
  std::function<void()> on_failure_;
};

}  // namespace tacit::tcp
