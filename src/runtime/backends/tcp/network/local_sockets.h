// Sockets that only this user's processes on this machine can connect to.
#pragma once

#include <array>
#include <asio/ip/tcp.hpp>
#include <functional>
#include <memory>
#include <optional>
#include <string>

#include "backends/tcp/network/event_loop.h"
#include "backends/tcp/network/roster.h"
#include "backends/tcp/network/stream.h"

namespace tacit::tcp {

// What a gateway knows about its machine. See tacit_job_status.
struct MachineStatus {
  double sent_bytes = 0;
  bool is_starting = false;
  std::string error;
  std::string checkpoint;
  bool is_sending = false;
  bool must_restart = false;

  auto fields() { return std::tie(sent_bytes, is_starting, error, checkpoint, is_sending, must_restart); }
};

// What the first rank of a machine reports about its training. Its memory layout is the wire format.
struct Progress {
  std::uint64_t min_save_bytes = 0;
  std::int32_t lost_machines = 0;
  std::array<char, 1020> summary{};  // ends with a zero; empty once the rank has printed it
};

// A rank's view of its machine's Gateway. Such a rank opens no TCP port: its address is that of its machine,
// and each of its ports is a local socket.
struct LocalNetwork {
  std::string gateway;  // the name of its socket
  Roster roster;
  int rank = 0;

  // Asks the gateway for the current start. Returns nothing if it does not exist yet, or has no start.
  static std::optional<LocalNetwork> find(const std::string& gateway, int rank);
  // Tells the gateway that this rank learns of failures from the job, and so needs no signal.
  void report_joined() const;
  // Tells the gateway that all ranks have finished, so that no save is in progress.
  void report_finished() const;
  // Tells the gateway that this rank is about to fail, and that a restart would fail in the same way.
  void forbid_restart() const;
  // Returns the gateway's status, after reporting any progress. Throws RuntimeError if it has exited.
  [[nodiscard]] MachineStatus status(const std::optional<Progress>& progress) const;
  // Returns false if another rank of this machine has called it in this start.
  [[nodiscard]] bool claim_report() const;
};

// What a rank sends to its gateway. Its memory layout is the wire format.
struct LocalRequest {
  static constexpr std::int32_t get_roster = -1, has_joined = -2, get_status = -3;
  static constexpr std::int32_t has_progress = -4;  // a Progress follows
  static constexpr std::int32_t claims_report = -5, has_finished = -6, forbids_restart = -7;

  std::int32_t machine = get_roster;  // to connect to, or one of the above
  std::int32_t port = 0;
  std::int32_t source_rank = 0, target_rank = 0;  // select the uplink
};

// Convert between the index of a machine and the address of its ranks.
std::string machine_address(int machine);
int machine_index(const std::string& address);

// Returns the name of the socket that stands for a port of this machine. Other users cannot predict it.
std::string socket_name(const Roster& roster, int port);

// Return a Unix socket in the abstract namespace, or -1 with errno set. The second fails if the listener
// belongs to another user.
int listen_locally(const std::string& name);
int connect_locally(const std::string& name);

// Returns whether the other end of a Unix socket belongs to this user.
bool is_own_peer(int socket);

// Returns the two ends of a connection within this process.
std::array<int, 2> make_socket_pair();

// Takes over a connected stream socket of any family.
std::unique_ptr<Stream> adopt_socket(EventLoop& loop, int socket);

// Accepts the connections of a listening socket of any family, which it takes over. Use only on the event
// loop thread. Must outlive the loop's pending handlers.
class Acceptor {
 public:
  Acceptor(EventLoop& loop, int socket, std::function<void(std::unique_ptr<Stream>)> on_accept);

 private:
  void accept();

  EventLoop& loop_;
  asio::ip::tcp::acceptor acceptor_;
  const std::function<void(std::unique_ptr<Stream>)> on_accept_;
  Timer retry_timer_;
};

}  // namespace tacit::tcp
