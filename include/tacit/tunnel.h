/* Encrypted connections between machines that share a secret, for programs that form their own job.
 *
 * Each connection appears as a local stream socket, which the caller owns. A background thread moves its
 * bytes through TLS. A connection closes if its peer has exited, or if it is idle and the peer's host has
 * been unreachable for two minutes. All functions but tacit_tunnel_close are thread-safe. A negative result
 * is a tacit_status.
 */
#ifndef TACIT_TUNNEL_H
#define TACIT_TUNNEL_H

#include "tacit/tacit.h"

/* NOLINTBEGIN: this is C */
#ifdef __cplusplus
extern "C" {
#endif

#define TACIT_ADDRESS_SIZE 64

typedef struct tacit_tunnel tacit_tunnel;

/* Creates a tunnel. `secret` has 64 hexadecimal digits; null selects TACIT_SECRET or TACIT_SECRET_FILE. */
int tacit_tunnel_open(const char* secret, tacit_tunnel** tunnel);

/* Listens on a numeric address, or "::" for all. A port of 0 selects a free one. Returns the port. */
int tacit_tunnel_listen(tacit_tunnel* tunnel, const char* address, int port);

/* Returns the socket of the next client that has proved the secret, or TACIT_ERROR_TIMEOUT. Stores its
 * numeric address in TACIT_ADDRESS_SIZE bytes. */
int tacit_tunnel_accept(tacit_tunnel* tunnel, double timeout_s, char* address);

/* Connects to another tunnel, and returns the socket. Returns TACIT_ERROR_INVALID_ARGUMENT if that has
 * another secret or version, and TACIT_ERROR_TIMEOUT if a later attempt may succeed. */
int tacit_tunnel_connect(tacit_tunnel* tunnel, const char* host, int port, double timeout_s);

/* Emulates a slow link between the machines of two sockets. All connections between them share it. */
typedef struct tacit_rate_limit {
  double bytes_per_s; /* in each direction, or 0 for no limit */
  int one, other;     /* any numbers that identify the machines */
} tacit_rate_limit;

/* Takes over two stream sockets, and copies between them until either closes. `limit` may be NULL. */
int tacit_tunnel_splice(tacit_tunnel* tunnel, int one, int other, const tacit_rate_limit* limit);

/* Closes all connections at once, and frees the tunnel. */
void tacit_tunnel_close(tacit_tunnel* tunnel);

/* Like tacit_set_network, for one blocking stream socket to each rank. This rank's own entry is ignored. The
 * sockets must stay open until tacit_close. */
int tacit_set_sockets(tacit_session* session, int rank, int size, const int* sockets);

#ifdef __cplusplus
}
#endif
/* NOLINTEND */
#endif
