#include "backends/tcp/store_port.h"

#include <linux/filter.h>
#include <netinet/in.h>
#include <sys/socket.h>
#include <unistd.h>

#include <cstring>
#include <fstream>
#include <sstream>

#include "backends/tcp/sockets.h"
#include "base/error.h"

namespace tacit::tcp {
namespace {

constexpr std::uint32_t store_server_address = INADDR_LOOPBACK + 1;

sockaddr_in ipv4_address(std::uint32_t address, int port) {
  sockaddr_in result{};
  result.sin_family = AF_INET;
  result.sin_addr.s_addr = htonl(address);
  result.sin_port = htons(static_cast<std::uint16_t>(port));
  return result;
}

// Returns a bound TCP socket, or -1. Linux shares a port only among sockets of the same user.
int bound_socket(std::uint32_t address, int port, bool shares_port = false) {
  const int result = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
  const int option = shares_port ? 1 : 0;
  setsockopt(result, SOL_SOCKET, SO_REUSEPORT, &option, sizeof option);
  const sockaddr_in at = ipv4_address(address, port);
  if (bind(result, reinterpret_cast<const sockaddr*>(&at), sizeof at) == 0) return result;
  close(result);
  return -1;
}

// Returns a socket that keeps others from listening on this port of ::1, or -1.
int reserve_ipv6_loopback(int port) {
  const int result = socket(AF_INET6, SOCK_STREAM | SOCK_CLOEXEC, 0);
  sockaddr_in6 at{};
  at.sin6_family = AF_INET6;
  at.sin6_addr = in6addr_loopback;
  at.sin6_port = htons(static_cast<std::uint16_t>(port));
  if (result < 0 || bind(result, reinterpret_cast<const sockaddr*>(&at), sizeof at) == 0) return result;
  close(result);
  return -1;
}

// Returns this end of a connection with getsockname, and the other with getpeername.
sockaddr_in end_of(int socket, int (*query)(int, sockaddr*, socklen_t*)) {
  sockaddr_in result{};
  socklen_t size = sizeof result;
  query(socket, reinterpret_cast<sockaddr*>(&result), &size);
  return result;
}

int port_of(int socket) {
  return ntohs(end_of(socket, getsockname).sin_port);
}

bool accept_only_from(int socket, int source_port) {
  std::array<sock_filter, 4> code{
      {BPF_STMT(BPF_LD | BPF_H | BPF_ABS, 0),  // the start of the TCP header
       BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, static_cast<std::uint32_t>(source_port), 0, 1),
       BPF_STMT(BPF_RET | BPF_K, UINT32_MAX), BPF_STMT(BPF_RET | BPF_K, 0)}};
  const sock_fprog program{code.size(), code.data()};
  return setsockopt(socket, SOL_SOCKET, SO_ATTACH_FILTER, &program, sizeof program) == 0;
}

// Returns the owner of the other end of a connection within this machine, if the kernel lists it.
std::optional<uid_t> owner_of_peer(int socket) {
  const auto format = [](const sockaddr_in& end) {
    return fmt::format("{:08X}:{:04X}", end.sin_addr.s_addr, ntohs(end.sin_port));
  };
  const std::string own = format(end_of(socket, getsockname)), peer = format(end_of(socket, getpeername));
  // An IPv6 socket lists an IPv4 address with a prefix.
  for (const auto& [table, prefix] :
       {std::pair("/proc/net/tcp", ""), std::pair("/proc/net/tcp6", "0000000000000000FFFF0000")}) {
    std::ifstream lines(table);
    for (std::string line; std::getline(lines, line);) {
      std::string index, local, remote, state, queues, timer, retransmissions;
      uid_t owner = 0;
      std::istringstream(line) >> index >> local >> remote >> state >> queues >> timer >> retransmissions >>
          owner;
      const bool is_established = state == "01";  // a closed socket is listed as root's
      if (is_established && local == prefix + peer && remote == prefix + own) return owner;
    }
  }
  return std::nullopt;
}

// A table may skip entries if other connections close while it is read.
bool is_own_client(int socket) {
  constexpr int attempts = 4;
  for (int attempt = 0; attempt < attempts; ++attempt) {
    if (const auto owner = owner_of_peer(socket)) return *owner == geteuid();
  }
  return false;
}

}  // namespace

StorePort::StorePort(EventLoop& loop, Dial dial) : loop_(loop), dial_(std::move(dial)) {
  const auto check = [](bool has_succeeded) {
    if (!has_succeeded)
      fail<ErrorKind::io>("cannot open a private port for the script's store: {}", std::strerror(errno));
  };
  constexpr int attempts = 10;
  int listener = -1;
  for (int attempt = 0; attempt < attempts; ++attempt) {  // the server's address may have that port in use
    listener = bound_socket(INADDR_LOOPBACK, 0);
    if (!dial_) server_socket_ = bound_socket(store_server_address, port_of(listener));
    if (dial_ || server_socket_ >= 0) break;
    close(std::exchange(listener, -1));
  }
  check(listener >= 0 && ::listen(listener, SOMAXCONN) == 0);
  port_ = port_of(listener);
  ipv6_reservation_ = reserve_ipv6_loopback(port_);  // a client may try it first, as `localhost`
  acceptor_.emplace(loop_, listener, std::bind_front(&StorePort::on_accept, this));
  if (dial_) return;
  reservation_ = bound_socket(INADDR_ANY, 0, true);
  check(reservation_ >= 0 && accept_only_from(server_socket_, port_of(reservation_)) &&
        ::listen(server_socket_, SOMAXCONN) == 0);
  close_in_children(server_socket_);
}

StorePort::~StorePort() {
  if (server_socket_ >= 0) close(server_socket_);
  if (ipv6_reservation_ >= 0) close(ipv6_reservation_);
  // The source port stays reserved, because the server may outlive this object.
}

// Connections from the one source port differ in their source addresses.
void StorePort::serve(std::unique_ptr<Stream> client) {
  constexpr std::uint32_t first_source = INADDR_LOOPBACK + (1 << 16), sources = 1 << 22;
  const int socket = bound_socket(first_source + connections_++ % sources, port_of(reservation_), true);
  if (socket < 0) return;
  const sockaddr_in server = ipv4_address(store_server_address, port_);
  const bool is_connected = ::connect(socket, reinterpret_cast<const sockaddr*>(&server), sizeof server) == 0;
  std::unique_ptr<Stream> stream = adopt_socket(loop_, socket);
  if (is_connected) forwarder_.splice(std::move(client), std::move(stream));
}

void StorePort::on_accept(std::unique_ptr<Stream> client) {
  if (!is_own_client(client->socket())) return;
  if (!dial_) return serve(std::move(client));
  dial_([this, waiting = std::make_shared<std::unique_ptr<Stream>>(std::move(client))](
            std::unique_ptr<Stream> server) {
    if (server) forwarder_.splice(std::move(*waiting), std::move(server));
  });
}

}  // namespace tacit::tcp
