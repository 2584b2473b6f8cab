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

#include "backends/tcp/connect.h"
#include "backends/tcp/membership.h"
#include "backends/tcp/tcp.h"

namespace tacit::tcp {

// Returns the delay before the next connection attempt, with a per-rank jitter.
double backoff_s(int attempts, int rank);

class Rendezvous {
 public:
  Rendezvous(const JobSettings& settings, const Secret& secret, EventLoop& loop, Membership& members,
             AcceptPolicy& policy);
  ~Rendezvous();

  // Return this process's identity and listening address.
  [[nodiscard]] const Member& self() const { return self_; }
  [[nodiscard]] const Endpoint& endpoint() const { return endpoint_; }
  [[nodiscard]] std::string rejection_summary() const { return listener_->rejection_summary(); }

  // Returns true if the job is already running without this rank, and false if it is starting or was not
  // found.
  bool find_running_job(double seconds);
  // Connects a joining rank to the coordinator of the running job.
  DialResult connect_to_coordinator();
  // On rank 0, starts listening for the other ranks.
  void open();
  // On the other ranks, connects to rank 0 with retries.
  DialResult connect_to_master();
  // Throws LeftBehind if the job turns out to be running, since this host may have been unreachable during
  // the first probe.
  void check_not_running();

  // Call the remaining public functions on the event loop thread.
  void dial(const Target& target, const Hello& local, std::function<void(DialResult)> done) {
    dialer_.dial(target, local, std::move(done));
  }
  // Returns true while the result of find_running_job() is still unknown.
  [[nodiscard]] bool is_probing() const { return probing_; }
  // Records an incoming connection other than a data connection.
  void record_client(const Hello& client);
  // Keeps the running job discoverable by restarted ranks. `coordinator` returns the coordinator's rank.
  void start_advertising(const std::function<int()>& coordinator);
  void stop_advertising() { advertise_timer_ = nullptr, master_listener_ = nullptr; }

 private:
  void listen(const std::string& master, int first, int count);
  void maintain_file(const std::stop_token& stop);
  [[nodiscard]] std::unique_ptr<Listener> make_listener(const std::string& address, int first, int count);
  [[nodiscard]] std::vector<Endpoint> candidate_endpoints() const;
  [[nodiscard]] bool uses_file() const { return !settings_.rendezvous.empty(); }
  Endpoint probe(double seconds);
  Endpoint await_clients(double seconds);
  DialResult dial_once(const Target& target, ConnectionKind purpose);

  const JobSettings& settings_;
  const Identity& identity_ = settings_.identity;
  const Secret& secret_;
  const std::shared_ptr<Tls> tls_;
  EventLoop& loop_;
  Membership& members_;
  AcceptPolicy& policy_;
  Member self_;
  Endpoint endpoint_;
  Endpoint master_;       // the original address of rank 0
  Endpoint coordinator_;  // the coordinator of the running job
  // Accessed on the event loop thread.
  Dialer dialer_;
  std::unique_ptr<Listener> listener_;
  std::unique_ptr<Listener> master_listener_;  // takes over `master_` after rank 0 is lost
  Timer advertise_timer_;
  std::atomic<bool> is_coordinator_{false};
  bool probing_ = false;
  // Guarded by the Membership mutex: the ranks that have connected, and the coordinator that one of them
  // reported.
  std::set<std::uint32_t> clients_;
  Endpoint reported_coordinator_;
  std::jthread file_thread_;  // maintains the rendezvous file, so that a stalled disk cannot block the loop
};

}  // namespace tacit::tcp
