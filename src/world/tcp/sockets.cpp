#include "world/tcp/sockets.h"

#include <fcntl.h>
#include <linux/tcp.h>  // conflicts with <netinet/tcp.h>, whose tcp_info is shorter
#include <netinet/in.h>
#include <pthread.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <cstddef>
#include <cstdlib>
#include <map>
#include <mutex>
#include <optional>
#include <string_view>

namespace tacit::tcp {
namespace {

// Returns 0 if the descriptor is not a socket.
ino_t inode_of(int descriptor) {
  struct stat about {};
  return fstat(descriptor, &about) == 0 && S_ISSOCK(about.st_mode) ? about.st_ino : 0;
}

// The sockets to close in children. The inode detects a descriptor that has been closed and reused.
struct Kept {
  std::mutex mutex;
  std::map<int, ino_t> sockets;
};

// Never destroyed, because the process may fork during exit.
Kept& kept() {
  static Kept& all = *new Kept;
  return all;
}

// Runs in a newly forked child and must not allocate. Redirects the descriptors to /dev/null, because the
// child's copies of their owners may close them again. The parent's connections are unaffected.
void close_in_child() {
  const int nothing = open("/dev/null", O_RDWR | O_CLOEXEC);
  for (const auto& [socket, inode] : kept().sockets) {
    if (inode_of(socket) == inode && dup3(nothing, socket, O_CLOEXEC) < 0) close(socket);
  }
  close(nothing);
  kept().mutex.unlock();
}

void set(int socket, int level, int option, int value) {
  setsockopt(socket, level, option, &value, sizeof value);
}

// Firewalls drop idle connections after a few minutes. Liveness is decided by heartbeats, so the kernel gives
// up only after an hour.
void keep_alive(int socket) {
  constexpr int every_s = 60, times = 60;
  set(socket, SOL_SOCKET, SO_KEEPALIVE, 1);
  set(socket, IPPROTO_TCP, TCP_KEEPIDLE, every_s);
  set(socket, IPPROTO_TCP, TCP_KEEPINTVL, every_s);
  set(socket, IPPROTO_TCP, TCP_KEEPCNT, times);
}

// Returns nullopt if the kernel is too old to provide all required fields.
std::optional<tcp_info> state_of(int socket) {
  tcp_info info{};
  socklen_t size = sizeof info;
  if (getsockopt(socket, IPPROTO_TCP, TCP_INFO, &info, &size) != 0) return {};
  if (size < offsetof(tcp_info, tcpi_min_rtt) + sizeof info.tcpi_min_rtt) return {};
  return info;
}

// Any algorithm but the kernel's default was chosen by an administrator, whose settings take precedence.
bool may_tune(int socket) {
  const char* const setting = std::getenv("TACIT_SOCKET_TUNING");
  if (setting != nullptr && std::string_view(setting) == "0") return false;
  char algorithm[32] = "";
  socklen_t size = sizeof algorithm - 1;
  getsockopt(socket, IPPROTO_TCP, TCP_CONGESTION, algorithm, &size);
  return std::string_view(algorithm) == "cubic";
}

void suit_short_way(int socket) {
  constexpr double fastest = 5e9;  // maximum bytes per second of one connection
  constexpr double least = 128 << 10, most = 1 << 20;
  const auto state = state_of(socket);
  if (!state) return;
  const double way = 1e-6 * state->tcpi_min_rtt * fastest;
  if (way > most) return;
  set(socket, SOL_SOCKET, SO_SNDBUF, static_cast<int>(std::max(least, way)));
  setsockopt(socket, IPPROTO_TCP, TCP_CONGESTION, "reno", 4);
}

}  // namespace

void keep_from_children(int socket) {
  [[maybe_unused]] static const int once =
      pthread_atfork([] { kept().mutex.lock(); }, [] { kept().mutex.unlock(); }, close_in_child);
  const std::lock_guard lock(kept().mutex);
  fcntl(socket, F_SETFD, FD_CLOEXEC);
  if (const ino_t inode = inode_of(socket); inode != 0) kept().sockets[socket] = inode;
}

void suit(int socket) {
  set(socket, IPPROTO_TCP, TCP_NODELAY, 1);
  keep_alive(socket);
  if (may_tune(socket)) suit_short_way(socket);
}

// A live peer that stops reading still answers every window probe. With nothing to send, a lost probe means
// little, since the next one follows only after a minute.
double unanswered_s(int socket) {
  const auto state = state_of(socket);
  const bool unanswered =
      state && (state->tcpi_retransmits > 0 || (state->tcpi_probes > 1 && state->tcpi_notsent_bytes > 0));
  return unanswered ? 1e-3 * state->tcpi_last_ack_recv : 0;
}

bool has_arrived(int socket) {
  const auto state = state_of(socket);
  return !state || (state->tcpi_unacked == 0 && state->tcpi_notsent_bytes == 0);
}

}  // namespace tacit::tcp
