// Establishes authenticated connections between the processes of a job. Use only on the event loop thread.
#pragma once

#include <list>
#include <map>
#include <optional>

#include "backends/tcp/network/event_loop.h"
#include "backends/tcp/network/handshake.h"
#include "backends/tcp/network/local_sockets.h"
#include "backends/tcp/network/stream.h"

namespace tacit::tcp {

// A connection whose peer has completed the handshake.
struct AuthenticatedPeer {
  std::unique_ptr<Stream> stream;
  Hello hello;
  std::string address;
};

// The callbacks through which a Listener consults its owner.
class AcceptPolicy {
 public:
  virtual ~AcceptPolicy() = default;
  // Returns this process's handshake message.
  [[nodiscard]] virtual Hello hello() const = 0;
  // Returns true if an authenticated client may connect now.
  [[nodiscard]] virtual bool accepts(const Hello& client) = 0;
  virtual void on_connected(AuthenticatedPeer peer) = 0;
};

struct ListenerOptions {
  const Secret& secret;
  Tls* tls = nullptr;
  std::size_t max_pending = 64;         // maximum number of unauthenticated connections
  double deadline_s = 5;                // time allowed for the handshake
  const LocalNetwork* local = nullptr;  // if set, the ports are its local sockets
};

// Accepts connections from the other processes of a job. Other connections are closed and only counted for
// diagnostics.
class Listener {
 public:
  static constexpr const char* all_interfaces = "::";  // an address for open(); includes IPv4

  Listener(EventLoop& loop, const ListenerOptions& options, AcceptPolicy& policy);
  ~Listener();

  // Listens on the first free port in [first, first + count), or on any port if `first` is 0. Throws
  // RuntimeError if none is free.
  void open(const std::string& address, int first, int count = 1);
  [[nodiscard]] int port() const { return port_; }
  [[nodiscard]] std::size_t pending_count() const { return pending_.size(); }
  // Returns a summary of the rejected connections, or "" if there were none.
  [[nodiscard]] std::string rejection_summary() const;

 private:
  class Pending;
  struct RejectionStats {
    long count = 0;
    std::string last;
  };

  bool listen(const asio::ip::tcp::endpoint& at);
  bool listen_on_local_socket(int port);
  void accept();
  void on_accept(asio::ip::tcp::socket socket);
  void evict_pending();

  EventLoop& loop_;
  const ListenerOptions options_;
  AcceptPolicy& policy_;
  asio::ip::tcp::acceptor acceptor_;
  int port_ = 0;
  Timer retry_timer_;
  std::list<std::unique_ptr<Pending>> pending_;  // unauthenticated, oldest first
  std::map<std::string, RejectionStats> rejections_;
  std::shared_ptr<const bool> alive_ = std::make_shared<bool>(true);  // lets callbacks detect destruction
};

struct Target {
  std::string address;  // numeric, or that of a machine in a LocalNetwork
  int port = 0;
  int rank = 0;  // expected rank of the server, or -1 for any
  double deadline_s = 5;
  double handshake_s = 0;  // if positive, the deadline is reset to this once the server is reached
};

// The result of a connection attempt: a stream or an error.
struct DialResult {
  std::unique_ptr<Stream> stream;
  Hello hello;  // from the server
  std::string address;
  std::string error;  // for example "10.0.0.1, port 29500: connection refused"
  // Retrying is pointless: the server appears to belong to this job but is incompatible.
  bool permanent = false;
};

// Connects to the other processes of the job. Must outlive the event loop's pending handlers.
class Dialer {
 public:
  Dialer(EventLoop& loop, const Secret& secret, Tls* tls, const LocalNetwork* local = nullptr);
  ~Dialer();

  void dial(const Target& target, const Hello& local, std::function<void(DialResult)> done);

 private:
  class Attempt;

  EventLoop& loop_;
  const Secret& secret_;
  Tls* tls_;
  const LocalNetwork* local_;
  std::list<std::unique_ptr<Attempt>> attempts_;
};

}  // namespace tacit::tcp
