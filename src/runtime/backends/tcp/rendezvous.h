// Finds the other processes of a job, whether they are starting too or already running.
#pragma once

#include <functional>
#include <future>
#include <memory>
#include <string>

#include "backends/peer_connection.h"
#include "backends/tcp/connect.h"
#include "backends/tcp/membership.h"
#include "backends/tcp/tcp.h"

namespace tacit::tcp {

class ControlPlane;

// Returns the delay before the next connection attempt, with a per-rank jitter.
double backoff_s(int attempts, int rank);

// Owns the listener and the dialer of a process.
class Rendezvous {
 public:
  // The other parts of the backend, which must outlive the rendezvous.
  struct Context {
    const JobSettings& settings;
    const Secret& secret;
    EventLoop& loop;
    Membership& members;
    ControlPlane& control_plane;
    AcceptPolicy& policy;
  };

  virtual ~Rendezvous() = default;

  // Return this process's identity and listening address.
  [[nodiscard]] const Member& self() const { return self_; }
  [[nodiscard]] const Endpoint& endpoint() const { return endpoint_; }
  [[nodiscard]] std::string rejection_summary() const { return listener_->rejection_summary(); }

  // Returns true if this process must join a running job.
  virtual bool find_running_job() = 0;
  // Connects a joining rank to the coordinator of the running job.
  virtual DialResult connect_to_coordinator() = 0;
  // On rank 0 of a new job, starts accepting the other ranks.
  virtual void open() = 0;
  // On the other ranks of a new job, connects to rank 0 with retries.
  virtual DialResult connect_to_master() = 0;
  // Throws LeftBehind if the job turns out to be running, since this host may have been unreachable during
  // the first probe.
  virtual void check_not_running() {}
  // See Backend::exchange_status.
  [[nodiscard]] virtual std::string exchange_status(const std::string& /*report*/) { return "{}"; }
  // See ProcessBackend.
  virtual std::unique_ptr<PeerConnection> connect_to_source() { return nullptr; }
  virtual std::vector<std::unique_ptr<PeerConnection>> accept_downloads() { return {}; }
  // Tells the other members that they no longer need this process for a quorum. Its Membership must have
  // failed, so that it cannot continue. Each result is ready once a member has been reached or given up.
  virtual std::vector<std::future<void>> announce_departure() { return {}; }
  // Returns whether some members can reach each other only through this one. Call on the event loop thread.
  [[nodiscard]] virtual bool forwards_for_members() const { return false; }
  // Waits briefly for the connections that this process forwards, which may carry a job's last messages.
  virtual void finish_forwarding() {}

  // Call the remaining public functions on the event loop thread.
  [[nodiscard]] virtual Target target(int rank, double deadline_s) const {
    return {members_.member(rank).address, members_.port(rank), rank, deadline_s};
  }
  void dial(const Target& target, Hello local, std::function<void(DialResult)> done) {
    local.job_name = job_name_;
    dialer_.dial(target, local, std::move(done));
  }
  // Adds what the rendezvous knows to this process's handshake message.
  virtual void complete(Hello& local) const = 0;
  // Returns false for an authenticated client that belongs to another job.
  [[nodiscard]] virtual bool admits(const Hello& /*client*/) { return true; }
  // Receives each incoming connection other than a data connection, and may take its stream.
  virtual void on_client(AuthenticatedPeer& peer) = 0;
  // Start and stop keeping the running job discoverable by restarted ranks.
  virtual void start_advertising() {}
  virtual void stop_advertising() {}

 protected:
  explicit Rendezvous(const Context& context);

  [[nodiscard]] std::unique_ptr<Listener> make_listener(const std::string& address, int first, int count);
  DialResult dial_once(const Target& target, ConnectionKind purpose);

  const JobSettings& settings_;
  const Identity& identity_ = settings_.identity;
  const Secret& secret_;
  const std::shared_ptr<Tls> tls_;
  EventLoop& loop_;
  Membership& members_;
  ControlPlane& control_plane_;
  AcceptPolicy& policy_;
  Member self_;
  Endpoint endpoint_;
  // Accessed on the event loop thread.
  std::string job_name_;  // see Hello
  Dialer dialer_;
  std::unique_ptr<Listener> listener_;
};

// Returns the rendezvous of ranks that a launcher has numbered. Every process first tries the address of rank
// 0, given by the master's port or a rendezvous file.
std::unique_ptr<Rendezvous> make_master_rendezvous(const Rendezvous::Context& context);

}  // namespace tacit::tcp
