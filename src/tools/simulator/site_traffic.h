// The headers and control traffic of simulated sites. The sizes are those of the TCP backend with its default
// timeouts, over IPv4 and Ethernet without packet loss. See docs/reference/wire-format.md.
#pragma once

#include "backends/message.h"

namespace tacit::site_traffic {

// Returns the bytes on the wire of one write to a TLS connection. They include as many ACKs as it causes,
// because sites receive as much as they send.
double write_bytes(double bytes);
// Returns the bytes on the wire of one message of an exchange.
double message_bytes(Channel channel, const Message& message);
// Returns the bytes on the wire that each member of an all-reduce sends.
double all_reduce_bytes(const AllReduceOp& op);
// Returns the rate at which a site sends heartbeats, reports and handshakes. Rank 0 is the coordinator.
double control_bytes_per_s(int rank, int sites);
// Returns the fraction of a site's outgoing link that remains for rounds.
double available_fraction(int rank, int sites, double s_per_byte);

}  // namespace tacit::site_traffic
