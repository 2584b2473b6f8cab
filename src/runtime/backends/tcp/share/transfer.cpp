#include "backends/tcp/share/transfer.h"

#include <sys/socket.h>
#include <unistd.h>

namespace tacit::tcp {
namespace {

std::size_t transferred(ssize_t result) {
  if (result <= 0) fail<ErrorKind::peer_lost>("the connection has been lost");
  return static_cast<std::size_t>(result);
}

}  // namespace

ShareConnection::ShareConnection(int socket, const std::stop_token& stop) : socket_(socket) {
  on_stop_.emplace(stop, [socket] { shutdown(socket, SHUT_RDWR); });
}

ShareConnection::~ShareConnection() {
  on_stop_.reset();
  close(socket_);
}

void ShareConnection::send_bytes(std::string_view bytes) const {
  while (!bytes.empty())
    bytes.remove_prefix(transferred(::send(socket_, bytes.data(), bytes.size(), MSG_NOSIGNAL)));
}

void ShareConnection::receive_bytes(std::uint64_t size, const ByteSink& sink) const {
  constexpr std::uint64_t piece_bytes = 1 << 16;
  std::string piece(std::min(size, piece_bytes), '\0');
  while (size > 0) {
    const std::size_t received =
        transferred(recv(socket_, piece.data(), std::min(size, piece_bytes), MSG_WAITALL));
    sink({piece.data(), received});
    size -= received;
  }
}

std::string ShareConnection::receive_text(std::uint64_t size) const {
  std::string text;
  receive_bytes(size, [&](std::string_view piece) { text += piece; });
  return text;
}

}  // namespace tacit::tcp
