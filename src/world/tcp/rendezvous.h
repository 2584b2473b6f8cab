// Finds the other processes of a job, whether they are starting too or already running. Every process first
// tries the address of rank 0, given by the master's port or a rendezvous file.
#pragma once

#include <atomic>
#include <functional>
#include <memory>
#include <set>
#include <string>
#include <thread>
#include <vector>

#include "world/tcp/connect.h"
#include "world/tcp/membership.h"
#include "world/tcp/tcp.h"

namespace tacit::tcp {

// Returns the delay before the next connection attempt, with a per-rank jitter.
double pause_s(int calls, int rank);

class Rendezvous {
 public:
  Rendezvous(const JobSettings& settings, const Secret& secret, Loop& loop, Membership& members,
             AcceptPolicy& policy);
  ~Rendezvous();
  Rendezvous(const Rendezvous&) = delete;
  Rendezvous& operator=(const Rendezvous&) = delete;

  // Return this process's identity and listening address.
  [[nodiscard]] const Member& me() const { return me_; }
  [[nodiscard]] const Place& place() const { return place_; }
  [[nodiscard]] std::string remarks() const { return port_->remarks(); }

  // Returns true if the job is already running without this rank, and false if it is starting or was not
  // found.
  bool finds_others(double seconds);
  // Connects a joining rank to the coordinator of the running job.
  Called call_centre();
  // On rank 0, starts listening for the other ranks.
  void open();
  // On the other ranks, connects to rank 0 with retries.
  Called call_master();

  // Call the remaining public functions on the event loop thread.
  void call(const Target& target, const Hello& mine, std::function<void(Called)> done) {
    dialer_.call(target, mine, std::move(done));
  }
  // Returns true while the result of find_running_job() is still unknown.
  [[nodiscard]] bool looks() const { return looks_; }
  // Records an incoming connection other than a data connection.
  void heard(const Hello& caller);
  // Throws Evicted if the job turns out to be running, since this host may have been unreachable during the
  // first probe. Called during the rendezvous.
  void look_again();
  // Keeps the running job discoverable by restarted ranks. `coordinator` returns the coordinator's rank.
  void keep_door(const std::function<int()>& centre);
  void leave_door() { keeping_ = nullptr, door_ = nullptr; }

 private:
  void listen(const std::string& master, int first, int count);
  void keep_file(const std::stop_token& stop);
  [[nodiscard]] std::unique_ptr<Port> port_at(const std::string& address, int first, int count);
  [[nodiscard]] std::vector<Place> places() const;
  [[nodiscard]] bool by_file() const { return !settings_.rendezvous.empty(); }
  Place look(double seconds);
  Place await_callers(double seconds);
  Called call_once(const Target& target, Purpose purpose);

  const JobSettings& settings_;
  const Identity& identity_ = settings_.identity;
  const Secret& secret_;
  const std::unique_ptr<Tls> tls_;
  Loop& loop_;
  Membership& members_;
  AcceptPolicy& policy_;
  Member me_;
  Place place_;
  Place master_;  // the original address of rank 0
  Place centre_;  // the coordinator of the running job
  // Accessed on the event loop thread.
  Dialer dialer_;
  std::unique_ptr<Port> port_, door_;  // the latter takes over `master_` after rank 0 is lost
  Alarm keeping_;
  std::atomic<bool> leads_{false};
  bool looks_ = false;
  // Guarded by the Membership mutex: the ranks that have connected, and the coordinator that one of them
  // reported.
  std::set<std::uint32_t> callers_;
  Place told_;
  std::jthread keeper_;  // maintains the rendezvous file, so that a stalled disk cannot block the loop
};

}  // namespace tacit::tcp
