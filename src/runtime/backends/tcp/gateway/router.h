// Carries the connections of ranks between machines, although only the first may have an open port. See
// docs/concepts/membership.md.
#pragma once

#include <functional>
#include <map>
#include <set>

#include "backends/tcp/network/forwarder.h"
#include "backends/tcp/network/local_sockets.h"

namespace tacit::tcp {

// The part of a Gateway that forwards. Use only on the event loop thread unless noted otherwise. Must outlive
// the loop's pending handlers.
class Router {
 public:
  // What the router needs from its gateway.
  class Network {
   public:
    // Connects to another machine's router, which passes the stream to serve_machine().
    virtual void dial(const Machine& machine, StreamCallback done) = 0;
    // Has another machine's router run on_call().
    virtual void call(std::uint64_t machine, std::uint64_t ticket) = 0;
    // Reports that this machine carries a connection between two others.
    virtual void on_relay(const Machine& origin, const Machine& other) = 0;
    // Reports that this machine's ranks have joined a Job.
    virtual void on_joined() = 0;
    // Reports that all ranks of that Job have finished.
    virtual void on_finished() = 0;
    // Reports that a rank is about to fail, and that a restart would fail in the same way.
    virtual void forbid_restart() = 0;
    // Returns the answer to a rank, which may have reported its progress.
    virtual MachineStatus status(const std::optional<Progress>& progress) = 0;

   protected:
    ~Network() = default;
  };

  Router(EventLoop& loop, Network& network) : loop_(loop), network_(network) {}

  // Follows a new or changed roster. An empty one ends the start, and closes its connections.
  void set_roster(std::optional<Roster> roster);
  // Serve a connection from a rank of this machine, and one from another machine.
  void serve_rank(std::unique_ptr<Stream> stream);
  void serve_machine(std::unique_ptr<Stream> stream);
  // Carries a connection of the gateway itself. `mbit` limits what it sends, as a part of site 0.
  void splice(std::unique_ptr<Stream> remote, int local_socket, double mbit);
  // Connects to a machine that cannot dial this one, and then serves that connection.
  void on_call(std::uint64_t caller, std::uint64_t ticket);
  // Thread-safe.
  [[nodiscard]] bool is_idle() const { return forwarder_.is_idle(); }

 private:
  // The first bytes of a connection between two routers. Its memory layout is the wire format.
  struct Route {
    std::uint64_t origin = 0, target = 0;           // the ids of two machines
    std::uint64_t ticket = 0;                       // of a call that this connection answers, or 0
    std::int64_t port = 0;                          // of a rank otherwise
    std::int32_t source_rank = 0, target_rank = 0;  // select the uplink
  };
  struct Call {
    StreamCallback done;
    Timer deadline;
  };

  template <class Header>
  void read_header(std::unique_ptr<Stream> stream, std::function<void(std::unique_ptr<Stream>, Header)> then);
  void send(std::unique_ptr<Stream> stream, std::string bytes, StreamCallback then);
  void send_status(std::unique_ptr<Stream> stream, const std::optional<Progress>& progress);
  void send_route(std::unique_ptr<Stream> stream, const Route& route, StreamCallback then);
  void forward(std::unique_ptr<Stream> client, const Route& route, Uplink from_client);
  void reach(std::uint64_t machine, StreamCallback done);
  void try_to_dial(std::uint64_t machine, StreamCallback done);
  void answer(std::uint64_t ticket, std::unique_ptr<Stream> stream);
  [[nodiscard]] const Machine* find(std::uint64_t id) const;
  [[nodiscard]] std::uint64_t own_id() const { return roster_ ? roster_->machine(roster_->own).id : 0; }
  [[nodiscard]] Uplink uplink_of(int sender, int receiver) const;

  EventLoop& loop_;
  Network& network_;
  Forwarder forwarder_{loop_};
  std::optional<Roster> roster_;
  std::set<std::uint64_t> undialable_;
  std::map<std::uint64_t, Call> calls_;  // by ticket
  std::uint64_t tickets_ = 0;
  bool is_report_claimed_ = false;                         // in this start
  std::map<const Stream*, std::unique_ptr<Stream>> busy_;  // while they read or write a header
};

}  // namespace tacit::tcp
