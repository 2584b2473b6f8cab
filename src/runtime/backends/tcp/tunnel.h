// Presents authenticated, encrypted connections as local sockets.
#pragma once

#include <memory>
#include <optional>
#include <string>

#include "backends/tcp/secret.h"
#include "tacit/tunnel.h"

namespace tacit::tcp {

// Implements include/tacit/tunnel.h, which has the contract. Thread-safe. Failures throw Error.
class Tunnel {
 public:
  struct Client {
    int socket;
    std::string address;
  };

  virtual ~Tunnel() = default;
  virtual int listen(const std::string& address, int port) = 0;
  virtual std::optional<Client> accept(double timeout_s) = 0;
  virtual int connect(const std::string& host, int port, double timeout_s) = 0;
  virtual void splice(int one, int other, tacit_rate_limit limit) = 0;
};

std::unique_ptr<Tunnel> make_tunnel(const Secret& secret);

}  // namespace tacit::tcp
