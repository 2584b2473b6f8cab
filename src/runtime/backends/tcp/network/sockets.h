// Socket options and queries that Asio does not provide.
#pragma once

#include <cstddef>

namespace tacit::tcp {

// Closes the socket in child processes after exec or fork, such as PyTorch data loader workers. An inherited
// socket would hide this process's death from its peers and keep its port in use.
void close_in_children(int socket);

// Configures a connected TCP socket. Enables TCP_NODELAY, and keepalives so that firewalls do not drop an
// idle connection.
//
// On a low-latency path, the kernel grows the send buffer far beyond the bandwidth-delay product, and data
// leaves the CPU cache before it is received. Limiting the buffer to 128 KiB makes transfers about 25%
// cheaper. It also shortens the queues that delay ACKs, since every round sends data both ways. CUBIC
// mistakes that delay for congestion and keeps its window too small, so the socket uses Reno, which reacts
// only to loss. High-latency paths are not tuned.
//
// The send buffer and the algorithm are changed only if the socket uses CUBIC and TACIT_SOCKET_TUNING is not
// 0.
void configure_socket(int socket);

// Further configures a connection between two gateways. Keepalives close it after `max_outage_s`
// without an answer, or after 21 minutes if that is shorter. BBR replaces CUBIC if the kernel permits it, so
// that a large transfer builds no queue for small messages.
void configure_gateway_socket(int socket, double max_outage_s);

// Closes a connection once its data or its keepalives have stayed unacknowledged for `max_outage_s`. Its peer
// must always read. Without this call, Linux retransmits data for about 15 minutes.
void limit_retransmissions(int socket, double max_outage_s);

// See Stream::unacknowledged_s().
double unacknowledged_s(int socket);
// See Stream::all_acknowledged().
bool all_acknowledged(int socket);

// The parts of a full Ethernet frame. Its headers are those of Ethernet, IPv4, and TCP with timestamps.
constexpr double packet_header_bytes = 14 + 20 + 32;
constexpr double packet_payload_bytes = 1448;

// Returns the bytes that a TCP socket has sent, with the headers that an Ethernet interface would count.
double bytes_on_the_wire(int socket);

}  // namespace tacit::tcp
