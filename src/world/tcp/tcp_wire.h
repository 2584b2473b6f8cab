// The TCP transport. It connects lazily, and only to the peers that it communicates with.
#pragma once

#include <algorithm>
#include <condition_variable>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <string>
#include <vector>

#include "world/tcp/loop.h"
#include "world/tcp/membership.h"
#include "world/tcp/stream.h"
#include "world/wire.h"

namespace tacit::tcp {

struct Settings {
  std::size_t piece = std::size_t{256} << 10;  // a multiple of 64; equal on all ranks, like the next two
  int streams = 1;                             // per peer; chunks are striped across them
  std::uint32_t epoch = 0;                     // frames from other epochs are rejected
  int rank = 0;                                // index into `members`
  std::vector<int> members = {};               // global ranks; empty means all
};

// The services that a TcpTransport needs from its backend. Peers are identified by global rank.
class Links {
 public:
  virtual ~Links() = default;
  // Opens and authenticates stream `index` to a lower rank, which both ends then pass to adopt(). An error
  // fails the job. Called on the event loop thread.
  virtual void dial(int peer, int index) = 0;
  // Reports the failure of a rank to all processes. Thread-safe.
  virtual void fail(int culprit, const std::string& what) = 0;
};

// A completed send or receive of bytes [first, last) of a payload.
struct Report {
  bool came;
  int peer;
  Tag tag;
  std::size_t first, last, total;
};

// Queues completions for the transport's observer and wakes waiting threads. One thread dispatches at a time
// and also delivers the completions that others add meanwhile. Requires the transport's mutex, which it
// releases during callbacks.
class Reports {
 public:
  using Lock = std::unique_lock<std::mutex>;

  // Waits until no callback is running and sets the observer. Must not be called from the observer.
  void attach(Lock& lock, Listener* listener);
  void add(const Report& report) { waiting_.push_back(report); }
  // Delivers the queued completions. Returns false if there are none or another thread is dispatching.
  bool tell(Lock& lock);
  // Returns true if a thread is sleeping while completions are queued and no thread is dispatching.
  [[nodiscard]] bool unheard() const { return !waiting_.empty() && !telling_ && !awaited_.empty(); }

  // Sleeps until `pending` is zero, wake() is called or the deadline passes.
  void sleep(Lock& lock, const std::atomic<int>& pending, std::chrono::steady_clock::time_point time);
  void wake() { changed_.notify_all(); }
  // Sleeps until `predicate` holds or the timeout expires. It is rechecked after each dispatch and notify().
  void until(Lock& lock, const std::function<bool()>& holds,
             std::chrono::seconds longest = std::chrono::hours(24));
  void done() {
    if (watching_ > 0) wake();
  }

 private:
  void tell_listener() const;
  void told(Lock& lock);

  std::condition_variable changed_;
  Listener* listener_ = nullptr;
  std::vector<Report> waiting_, telling_now_;
  bool telling_ = false;
  std::vector<const std::atomic<int>*> awaited_;
  int watching_ = 0;
};

// One mutex guards all shared state. It is never held while copying, checksumming or calling the observer.
class TcpWire final : public Wire {
 public:
  TcpWire(Loop& loop, Membership& members, Links& links, const Settings& settings);
  ~TcpWire() override;
  TcpWire(const TcpWire&) = delete;
  TcpWire& operator=(const TcpWire&) = delete;

  // Returns true if that member initiates the connections to this rank.
  [[nodiscard]] bool is_called_by(int number) const {
    const auto own = settings_.members.begin() + settings_.rank;
    return std::find(own + 1, settings_.members.end(), number) != settings_.members.end();
  }
  // Takes ownership of authenticated stream `index` of a member. Call on the event loop thread.
  void adopt(int number, int index, std::unique_ptr<Stream> stream);
  // Wakes all waiters after a failure or membership change, so that they throw. Thread-safe.
  void wake();
  // Notifies the peers that this rank has finished. A closed stream is then no longer a failure. Thread-safe.
  void close();
  // Returns true if the peers' hosts have acknowledged all sent data.
  [[nodiscard]] bool has_arrived();
  // Fails the job if a peer has acknowledged nothing for `max_stalled_checks` intervals, even if other ranks
  // can still reach it. Call on the event loop thread every `interval_s` seconds.
  void look(double every_s);
  static constexpr int looks = 4;

  [[nodiscard]] std::size_t piece() const override { return settings_.piece; }
  [[nodiscard]] bool works_alone() const override { return true; }
  // After attach(nullptr) returns, no borrowed memory is accessed.
  void attach(Listener* listener) override;
  void send(const Sending& sending) override;
  void receive(const Receiving& receiving) override;
  bool wait(const std::atomic<int>& pending, double seconds) override;
  void publish(const Status& status) override {
    Status told = status;
    if (told.peer >= 0) told.peer = number(told.peer);
    members_.publish(told);
  }
  [[nodiscard]] std::string others() const override { return members_.others(); }
  [[nodiscard]] double moved_elsewhere() const override { return members_.moved_elsewhere(); }
  [[nodiscard]] const Member& member(int rank) const override { return members_.member(number(rank)); }
  [[nodiscard]] int number(int rank) const override {
    return settings_.members[static_cast<std::size_t>(rank)];
  }
  [[nodiscard]] bool regroups() const override { return members_.regroups(); }

 private:
  using Lock = Reports::Lock;
  class Connection;
  struct Peer;

  Peer& peer(int rank);
  void attend();
  void call(Connection& connection);
  void failed(int peer, const std::string& what);
  void throw_failure(Lock& lock);

  Loop& loop_;
  Membership& members_;
  Links& links_;
  const Settings settings_;
  std::mutex mutex_;
  Reports reports_;
  std::unique_ptr<Wakeup> attending_;
  std::map<int, std::unique_ptr<Peer>> peers_;
  std::vector<Connection*> connections_;   // of all peers
  std::vector<int> wanted_;                // peers not yet dialed
  std::vector<Connection*> called_, now_;  // connections for the loop thread to service
  bool failed_ = false, closing_ = false, over_ = false;
};

}  // namespace tacit::tcp
