#include "world/tcp/sockets.h"

#include <fcntl.h>
#include <linux/tcp.h>  // not beside the C library's own, whose tcp_info is shorter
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

// 0: it is no socket.
ino_t inode_of(int descriptor) {
  struct stat about {};
  return fstat(descriptor, &about) == 0 && S_ISSOCK(about.st_mode) ? about.st_ino : 0;
}

// Their inodes tell them from whatever has got the same number since they were closed.
struct Kept {
  std::mutex mutex;
  std::map<int, ino_t> sockets;
};

// Never destroyed: processes are forked to the very end.
Kept& kept() {
  static Kept& all = *new Kept;
  return all;
}

// In a child that has just been forked, where nothing may be allocated. The numbers stay taken, for copies of
// what owns them may close them once more. Nothing is said to the other ends: the connections go on.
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

// Firewalls forget a connection after some minutes. Whether the other end lives is judged by `silence_s`: the
// kernel gives it up on its own only after an hour.
void keep_alive(int socket) {
  constexpr int every_s = 60, times = 60;
  set(socket, SOL_SOCKET, SO_KEEPALIVE, 1);
  set(socket, IPPROTO_TCP, TCP_KEEPIDLE, every_s);
  set(socket, IPPROTO_TCP, TCP_KEEPINTVL, every_s);
  set(socket, IPPROTO_TCP, TCP_KEEPCNT, times);
}

// Nothing where the kernel is too old to tell all that is asked here.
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
  constexpr double fastest = 5e9;  // bytes a second that one connection carries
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

// Whoever does not read for long answers probes, only now and then, but each of them. Where nothing is to be
// sent, a probe that is lost says little: the next one comes after a minute.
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
