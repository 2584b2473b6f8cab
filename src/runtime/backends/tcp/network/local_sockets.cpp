#include "backends/tcp/network/local_sockets.h"

#include <fcntl.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <cstring>

#include "backends/tcp/network/handshake.h"
#include "backends/tcp/network/messages.h"
#include "backends/tcp/network/sockets.h"
#include "base/bytes.h"
#include "base/error.h"
#include "base/scope_exit.h"
#include "base/text.h"

namespace tacit::tcp {
namespace {

constexpr std::string_view machine_prefix = "machine-";

// Creates a socket and passes it to `bind` or `connect`. Returns -1 with errno set if that fails.
int open_local_socket(const std::string& name, int (*attach)(int, const sockaddr*, socklen_t)) {
  sockaddr_un address{};
  address.sun_family = AF_UNIX;
  const std::size_t length = name.copy(address.sun_path + 1, sizeof address.sun_path - 1);
  const auto size = static_cast<socklen_t>(offsetof(sockaddr_un, sun_path) + 1 + length);
  const int result = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
  if (result < 0 || attach(result, reinterpret_cast<const sockaddr*>(&address), size) == 0) return result;
  const int error = errno;
  close(result);
  errno = error;
  return -1;
}

// Returns a gateway's answer, which is empty if there is none.
std::string ask(const std::string& gateway, const LocalRequest& request,
                const std::optional<Progress>& progress = {}) {
  const int socket = connect_locally(gateway);
  if (socket < 0) return "";
  const ScopeExit closing([socket] { close(socket); });
  fcntl(socket, F_SETFL, 0);
  if (send(socket, &request, sizeof request, MSG_NOSIGNAL) != sizeof request) return "";
  if (progress && send(socket, &*progress, sizeof *progress, MSG_NOSIGNAL) != sizeof *progress) return "";
  std::string text;
  for (std::array<char, 4096> piece{};;) {
    const ssize_t size = recv(socket, piece.data(), piece.size(), 0);
    if (size < 0 && errno == EINTR) continue;
    if (size <= 0) return text;
    text.append(piece.data(), static_cast<std::size_t>(size));
  }
}

}  // namespace

std::optional<LocalNetwork> LocalNetwork::find(const std::string& gateway, int rank) {
  const std::string text = ask(gateway, {.machine = LocalRequest::get_roster});
  if (text.empty()) return std::nullopt;
  return LocalNetwork{gateway, unpack<Roster>(text), rank};
}

MachineStatus LocalNetwork::status(const std::optional<Progress>& progress) const {
  const std::int32_t kind = progress ? LocalRequest::has_progress : LocalRequest::get_status;
  const std::string text = ask(gateway, {.machine = kind}, progress);
  if (text.empty()) fail<ErrorKind::peer_lost>("this machine's launcher has exited");
  return unpack<MachineStatus>(text);
}

bool LocalNetwork::claim_report() const {
  return ask(gateway, {.machine = LocalRequest::claims_report}) != "taken";
}

void LocalNetwork::report_joined() const {
  ask(gateway, {.machine = LocalRequest::has_joined});
}

void LocalNetwork::report_finished() const {
  ask(gateway, {.machine = LocalRequest::has_finished});
}

void LocalNetwork::forbid_restart() const {
  ask(gateway, {.machine = LocalRequest::forbids_restart});
}

std::string machine_address(int machine) {
  return fmt::format("{}{}", machine_prefix, machine);
}

int machine_index(const std::string& address) {
  constexpr int none = std::numeric_limits<int>::max();
  if (!address.starts_with(machine_prefix)) return none;
  return parse_number<int>(address.substr(machine_prefix.size())).value_or(none);
}

std::string socket_name(const Roster& roster, int port) {
  const Hash hash = sha256(fmt::format("socket {} {} {}", roster.key, roster.machine(roster.own).id, port));
  return fmt::format("tacit-{:016x}", load_value<std::uint64_t>(hash, 0));
}

int listen_locally(const std::string& name) {
  const int socket = open_local_socket(name, ::bind);
  if (socket >= 0) ::listen(socket, SOMAXCONN);
  return socket;
}

int connect_locally(const std::string& name) {
  const int socket = open_local_socket(name, ::connect);
  if (socket < 0 || is_own_peer(socket)) return socket;
  close(socket);
  errno = EACCES;
  return -1;
}

bool is_own_peer(int socket) {
  ucred peer{};
  socklen_t size = sizeof peer;
  return getsockopt(socket, SOL_SOCKET, SO_PEERCRED, &peer, &size) == 0 && peer.uid == geteuid();
}

std::array<int, 2> make_socket_pair() {
  std::array<int, 2> ends{};
  if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, ends.data()) != 0)
    fail<ErrorKind::io>("cannot create a socket: {}", std::strerror(errno));
  for (const int end : ends) close_in_children(end);
  return ends;
}

// Asio only reads and writes the socket, so its family does not matter.
std::unique_ptr<Stream> adopt_socket(EventLoop& loop, int socket) {
  close_in_children(socket);
  return make_plain_stream({loop.context(), asio::ip::tcp::v4(), socket});
}

Acceptor::Acceptor(EventLoop& loop, int socket, std::function<void(std::unique_ptr<Stream>)> on_accept)
    : loop_(loop), acceptor_(loop.context(), asio::ip::tcp::v4(), socket), on_accept_(std::move(on_accept)) {
  close_in_children(socket);
  accept();
}

void Acceptor::accept() {
  acceptor_.async_accept([this](const std::error_code& error, asio::ip::tcp::socket socket) {
    if (error) {  // out of file descriptors, or the client has already disconnected
      retry_timer_ = loop_.after(0.05, [this] { accept(); });
      return;
    }
    close_in_children(socket.native_handle());
    on_accept_(make_plain_stream(std::move(socket)));
    accept();
  });
}

}  // namespace tacit::tcp
