#pragma once

#include "backends/peer_connection.h"
#include "backends/tcp/event_loop.h"
#include "backends/tcp/stream.h"

namespace tacit::tcp {

// Returns a connection that closes if the peer is silent for the timeout. `loop` must outlive it.
std::unique_ptr<PeerConnection> make_site_connection(EventLoop& loop, std::unique_ptr<Stream> stream,
                                                     double heartbeat_timeout_s);

}  // namespace tacit::tcp
