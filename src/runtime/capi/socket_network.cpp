#include "capi/socket_network.h"

#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>

#include "base/error.h"

namespace tacit {
namespace {

const std::vector<int>& sockets_of(void* user) {
  return *static_cast<std::vector<int>*>(user);
}

// Calls `transfer` with the number of bytes so far, until all are done.
template <class Transfer>
tacit_status transfer_all(std::size_t size, const Transfer& transfer) {
  for (std::size_t done = 0; done < size;) {
    const ssize_t bytes = transfer(done);
    if (bytes < 0 && errno == EINTR) continue;
    if (bytes <= 0) return TACIT_ERROR_PEER_LOST;
    done += static_cast<std::size_t>(bytes);
  }
  return TACIT_OK;
}

int send_to_socket(void* user, int peer, const void* data, std::size_t size) {
  const int socket = sockets_of(user)[static_cast<std::size_t>(peer)];
  return transfer_all(size, [&](std::size_t done) {
    return send(socket, static_cast<const char*>(data) + done, size - done, MSG_NOSIGNAL);
  });
}

int receive_from_socket(void* user, int peer, void* data, std::size_t size) {
  const int socket = sockets_of(user)[static_cast<std::size_t>(peer)];
  return transfer_all(
      size, [&](std::size_t done) { return recv(socket, static_cast<char*>(data) + done, size - done, 0); });
}

int shut_down_sockets(void* user) {
  for (const int socket : sockets_of(user)) shutdown(socket, SHUT_RDWR);
  return TACIT_OK;
}

}  // namespace

SocketNetwork::SocketNetwork(tcp::Job& job, int own_rank, std::span<const int> ranks,
                             const std::string& name) {
  if (std::ranges::count(ranks, own_rank) != 1)
    fail("the ranks of a session must include rank {} once", own_rank);
  for (const int rank : ranks) sockets_.push_back(rank == own_rank ? -1 : job.open_channel(rank, name));
}

SocketNetwork::~SocketNetwork() {
  for (const int socket : sockets_) {
    if (socket >= 0) close(socket);
  }
}

tacit_network SocketNetwork::callbacks() {
  return {.struct_size = sizeof(tacit_network),
          .user = &sockets_,
          .rank = static_cast<int>(std::ranges::find(sockets_, -1) - sockets_.begin()),
          .size = static_cast<int>(sockets_.size()),
          .send = send_to_socket,
          .receive = receive_from_socket,
          .abort = shut_down_sockets};
}

void SocketNetwork::shut_down() {
  shut_down_sockets(&sockets_);
}

}  // namespace tacit
