// Gives the ranks of a script access to one TCP server on rank 0, PyTorch's TCPStore, which has no
// authentication. Other users of the machines can reach neither the server nor the ports that lead to it.
#pragma once

#include <functional>
#include <optional>
#include <string>

#include "backends/tcp/network/forwarder.h"
#include "backends/tcp/network/local_sockets.h"

namespace tacit::tcp {

// Each rank listens on a port of 127.0.0.1, and forwards the connections of this user's processes. The server
// has the same port of 127.0.0.2, and accepts only packets that are signed with a random key, which only rank
// 0 knows. If the kernel cannot sign packets, rank 0 prints a warning and leaves the server open to local
// users. Use only on the event loop thread. Must outlive the loop's pending handlers.
class StorePort {
 public:
  // Connects to serve() on rank 0. `done` receives null after a failure.
  using Dial = std::function<void(std::function<void(std::unique_ptr<Stream>)> done)>;

  // `dial` is empty on rank 0. Throws RuntimeError.
  StorePort(EventLoop& loop, Dial dial);
  ~StorePort();
  StorePort(const StorePort&) = delete;
  StorePort& operator=(const StorePort&) = delete;

  [[nodiscard]] int port() const { return port_; }
  // On rank 0, returns the server's listening socket, which the caller then owns. Otherwise returns -1.
  [[nodiscard]] int take_server_socket() { return std::exchange(server_socket_, -1); }
  // On rank 0, connects a client to the server.
  void serve(std::unique_ptr<Stream> client);

 private:
  void on_accept(std::unique_ptr<Stream> client);

  EventLoop& loop_;
  const Dial dial_;
  Forwarder forwarder_{loop_};
  std::optional<Acceptor> acceptor_;
  int port_ = 0;
  int server_socket_ = -1;
  int ipv6_reservation_ = -1;
  std::string key_;  // of the server's packets; empty if they are not signed
};

}  // namespace tacit::tcp
