#include "launcher/slow_link.h"

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>

#include <algorithm>
#include <cstring>
#include <thread>

#include "base/error.h"
#include "base/system.h"
#include "launcher/process.h"

namespace tacit::launch {
namespace {

sockaddr_in loopback(int port) {
  sockaddr_in address{};
  address.sin_family = AF_INET;
  address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
  address.sin_port = htons(static_cast<std::uint16_t>(port));
  return address;
}

// Delivers each chunk when its last byte would have arrived. Only a busy link makes up for a late wake-up, so
// an idle one allows no burst.
void copy_slowly(int from, int to, double bytes_per_s) {
  constexpr double chunk_s = 0.005;
  const int on = 1;
  setsockopt(to, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
  std::vector<char> chunk(static_cast<std::size_t>(std::clamp(chunk_s * bytes_per_s, 1500.0, 1e6)));
  double free_at_s = 0;
  bool is_busy = false;
  while (true) {
    const ssize_t size = recv(from, chunk.data(), chunk.size(), 0);
    if (size <= 0) break;
    const double now = monotonic_seconds();
    free_at_s = std::max(free_at_s, is_busy ? now - chunk_s : now) + static_cast<double>(size) / bytes_per_s;
    is_busy = size == std::ssize(chunk);
    std::this_thread::sleep_for(std::chrono::duration<double>(free_at_s - now));
    if (send(to, chunk.data(), static_cast<std::size_t>(size), MSG_NOSIGNAL) != size) break;
  }
  shutdown(to, SHUT_WR);
}

void serve(const Stream& client, int target_port, double bytes_per_s) {
  const Stream server(socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0));
  const sockaddr_in address = loopback(target_port);
  if (connect(server.get(), reinterpret_cast<const sockaddr*>(&address), sizeof address) != 0) return;
  const std::jthread replies(copy_slowly, server.get(), client.get(), bytes_per_s);
  copy_slowly(client.get(), server.get(), bytes_per_s);
}

}  // namespace

int start_slow_link(int target_port, double bytes_per_s) {
  Stream listener(socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0));
  sockaddr_in address = loopback(0);
  auto* const generic = reinterpret_cast<sockaddr*>(&address);
  socklen_t size = sizeof address;
  if (bind(listener.get(), generic, size) != 0 || listen(listener.get(), SOMAXCONN) != 0 ||
      getsockname(listener.get(), generic, &size) != 0)
    fail("launch: cannot listen on the loopback interface: {}", std::strerror(errno));
  std::thread([listener = std::move(listener), target_port, bytes_per_s] {
    while (true) {
      Stream client(accept4(listener.get(), nullptr, nullptr, SOCK_CLOEXEC));
      if (client.open()) std::thread(serve, std::move(client), target_port, bytes_per_s).detach();
    }
  }).detach();
  return ntohs(address.sin_port);
}

}  // namespace tacit::launch
