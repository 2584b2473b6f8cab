// What a process knows of those of its job: who they are, what they do, and whether the job has failed or its
// members have changed. For any thread.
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

// The job goes on without this process, which has not failed: it was stopped or cut off for too long, or the
// member that was taking it in is lost. It may join again, in a new world.
class LeftBehind final : public Error {
 public:
  explicit LeftBehind(const std::string& message) : Error(message, ErrorKind::peer_lost) {}
};
// Failures travel as words: with these such a one begins.
inline const std::string left_behind = "the others have gone on without this rank";
// As a LeftBehind where it is one, else as an Error.
[[noreturn]] void throw_failed(const std::string& failure, ErrorKind kind);

class Membership {
 public:
  // `poll`, if set, is called about every 100 ms during `wait`.
  Membership(int rank, int size, std::function<void()> poll = {});
  [[nodiscard]] int rank() const { return rank_; }
  [[nodiscard]] int size() const { return static_cast<int>(entries_.size()); }

  void introduce(int rank, const Member& member, int port = 0);
  void introduce(const Introduction& one) { introduce(one.rank, one.member, one.port); }
  // The reference stays good, also where another process has come in that one's place.
  [[nodiscard]] const Member& member(int rank) const { return *entry(rank).member.load(); }
  [[nodiscard]] int port(int rank) const;
  [[nodiscard]] std::vector<Member> members() const;
  // What they hold alike, and what rank 0 has said to all last: for those who come later.
  void hold(const std::vector<Fact>& facts);
  void share(const std::string& text);
  [[nodiscard]] Welcome welcome() const;
  // That of others whom this process joins.
  void take(const Welcome& welcome);
  // "rank 3 (host b, pid 41)", or as much of it as is known.
  [[nodiscard]] std::string who(int rank) const;

  // What this rank does, and for how long by now.
  void publish(const Status& status);
  void publish(const Position& position);
  [[nodiscard]] Status mine() const;
  // What another rank said that it does, `age_s` ago.
  void heard(int rank, const Status& status, double age_s);
  [[nodiscard]] Heard last_heard(int rank) const;
  // A line about what it was last known to do; `others` is one for each other rank.
  [[nodiscard]] std::string last(int rank) const;
  [[nodiscard]] std::string others() const;
  // As Wire::moved_elsewhere.
  [[nodiscard]] double moved_elsewhere() const;

  // The first failure counts: it wakes whoever waits.
  void fail(const std::string& what, ErrorKind kind = ErrorKind::peer_lost);
  [[nodiscard]] std::optional<std::string> failure() const;
  [[nodiscard]] ErrorKind failure_kind() const { return failure_kind_; }
  // There are other members now: whoever waits throws Regroup until this process has taken it in.
  void regroup(const Generation& next);
  [[nodiscard]] bool regroups() const { return next_is_there_; }
  Generation take_regroup();
  // The newest, and the newest one that has begun: all its members had heard of it.
  [[nodiscard]] Generation generation() const;
  [[nodiscard]] Generation begun() const;
  // All have come to that round of it.
  void begin(std::uint64_t round);
  // Is called once the job has failed or has other members, at once if it has failed; nothing: nobody is, and
  // no call is under way any more.
  void on_failure(std::function<void()> call);
  // Whether it has failed before so many seconds have passed.
  bool fails_within(double seconds);

  // Changes something that `wait` waits for.
  void change(const std::function<void()>& edit);
  // True once `ready`, false after so many seconds. Throws Error as soon as the job has failed, Regroup as
  // soon as its members have changed.
  bool wait(const std::function<bool()>& ready, double seconds);

 private:
  struct Entry {
    std::atomic<const Member*> member;
    int port = 0;  // where it is called
    Status status;
    bool spoke = false;     // has said what it does
    double heard_at_s = 0;  // by this process's clock; of its own: when it said so
  };
  [[nodiscard]] const Entry& entry(int rank) const { return entries_[static_cast<std::size_t>(rank)]; }
  [[nodiscard]] std::string line(int rank) const;

  const int rank_;
  const std::function<void()> poll_;
  mutable std::mutex mutex_;
  std::condition_variable changed_;
  std::vector<Entry> entries_;
  std::list<Member> known_{1};  // all who have ever been there, behind nobody
  std::vector<Fact> facts_;
  std::string shared_;
  Position position_;  // of this rank
  std::optional<std::string> failure_;
  std::atomic<ErrorKind> failure_kind_{ErrorKind::peer_lost};
  Generation newest_, begun_;
  std::atomic<bool> next_is_there_{false};
  std::mutex calling_;
  std::function<void()> on_failure_;
};

}  // namespace tacit::tcp
