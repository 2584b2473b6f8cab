// Named connections between two ranks, as local sockets.
#pragma once

#include <functional>
#include <map>

#include "backends/tcp/connect.h"
#include "backends/tcp/forwarder.h"

namespace tacit::tcp {

// Both ranks open a channel under the same name, in either order and without waiting for each other. The
// higher rank dials. Use only on the event loop thread. Must outlive the loop's pending handlers.
class Channels {
 public:
  // Connects to a rank, with a key for the handshake's `config_hash`. `done` receives null after a failure.
  using Dial =
      std::function<void(int peer, const Hash& key, std::function<void(std::unique_ptr<Stream>)> done)>;

  Channels(EventLoop& loop, int rank, Dial dial) : loop_(loop), rank_(rank), dial_(std::move(dial)) {}

  // Returns a blocking socket, which the caller owns. It closes if the connection fails. Each call opens a
  // new channel.
  int open(int peer, const std::string& name);
  // Takes a connection that a higher rank has dialed.
  void accept(AuthenticatedPeer peer) { pair(peer.hello.config_hash, std::move(peer.stream)); }

 private:
  void pair(const Hash& key, std::unique_ptr<Stream> stream);

  EventLoop& loop_;
  const int rank_;
  const Dial dial_;
  Forwarder forwarder_{loop_};
  std::map<std::pair<int, std::string>, long> opened_;  // by peer and name
  std::map<Hash, std::unique_ptr<Stream>> unpaired_;    // a connection or a local socket, whichever is first
};

}  // namespace tacit::tcp
