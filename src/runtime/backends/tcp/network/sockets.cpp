#include "backends/tcp/network/sockets.h"

#include <fcntl.h>
#include <linux/tcp.h>  // conflicts with <netinet/tcp.h>, whose tcp_info is shorter
#include <netinet/in.h>
#include <pthread.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <cmath>
#include <cstddef>
#include <cstdlib>
#include <limits>
#include <map>
#include <mutex>
#include <optional>
#include <string_view>

namespace tacit::tcp {
namespace {

// Returns 0 if the descriptor is not a socket.
ino_t inode_of(int descriptor) {
  struct stat info {};
  return fstat(descriptor, &info) == 0 && S_ISSOCK(info.st_mode) ? info.st_ino : 0;
}

// The sockets to close in children. The inode detects a descriptor that has been closed and reused.
struct TrackedSockets {
  std::mutex mutex;
  std::map<int, ino_t> sockets;
};

// Never destroyed, because the process may fork during exit.
TrackedSockets& tracked() {
  static TrackedSockets& all = *new TrackedSockets;
  return all;
}

// Runs in a newly forked child and must not allocate. Redirects the descriptors to /dev/null, because the
// child's copies of their owners may close them again. The parent's connections are unaffected.
void close_in_child() {
  const int dev_null = open("/dev/null", O_RDWR | O_CLOEXEC);
  for (const auto& [socket, inode] : tracked().sockets) {
    if (inode_of(socket) == inode && dup3(dev_null, socket, O_CLOEXEC) < 0) close(socket);
  }
  close(dev_null);
  tracked().mutex.unlock();
}

void set(int socket, int level, int option, int value) {
  setsockopt(socket, level, option, &value, sizeof value);
}

// Firewalls drop idle connections after a few minutes. Liveness is decided by heartbeats, so the kernel gives
// up only after an hour.
void keep_alive(int socket) {
  constexpr int interval_s = 60, probes = 60;
  set(socket, SOL_SOCKET, SO_KEEPALIVE, 1);
  set(socket, IPPROTO_TCP, TCP_KEEPIDLE, interval_s);
  set(socket, IPPROTO_TCP, TCP_KEEPINTVL, interval_s);
  set(socket, IPPROTO_TCP, TCP_KEEPCNT, probes);
  // On a congested link, exponential backoff would delay a lost heartbeat beyond its timeout.
  set(socket, IPPROTO_TCP, TCP_THIN_LINEAR_TIMEOUTS, 1);
}

// Returns nullopt if the kernel is too old to provide all required fields.
std::optional<tcp_info> read_tcp_info(int socket) {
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

void tune_low_latency_path(int socket) {
  constexpr double max_bandwidth = 5e9;  // maximum bytes per second of one connection
  constexpr double min_buffer = 128 << 10, max_buffer = 1 << 20;
  const auto state = read_tcp_info(socket);
  if (!state) return;
  const double bandwidth_delay = 1e-6 * state->tcpi_min_rtt * max_bandwidth;
  if (bandwidth_delay > max_buffer) return;
  set(socket, SOL_SOCKET, SO_SNDBUF, static_cast<int>(std::max(min_buffer, bandwidth_delay)));
  setsockopt(socket, IPPROTO_TCP, TCP_CONGESTION, "reno", 4);
}

}  // namespace

void close_in_children(int socket) {
  [[maybe_unused]] static const int once =
      pthread_atfork([] { tracked().mutex.lock(); }, [] { tracked().mutex.unlock(); }, close_in_child);
  const std::lock_guard lock(tracked().mutex);
  fcntl(socket, F_SETFD, FD_CLOEXEC);
  if (const ino_t inode = inode_of(socket); inode != 0) tracked().sockets[socket] = inode;
}

void configure_socket(int socket) {
  set(socket, IPPROTO_TCP, TCP_NODELAY, 1);
  keep_alive(socket);
  if (may_tune(socket)) tune_low_latency_path(socket);
}

void limit_retransmissions(int socket, double max_outage_s) {
  constexpr double max_ms = std::numeric_limits<int>::max();
  set(socket, IPPROTO_TCP, TCP_USER_TIMEOUT, static_cast<int>(std::min(1e3 * max_outage_s, max_ms)));
}

void configure_gateway_socket(int socket, double max_outage_s) {
  constexpr int interval_s = 10;
  constexpr double max_probes = 127;  // the kernel's limit
  const auto probes = static_cast<int>(std::min(std::ceil(max_outage_s / interval_s) - 1, max_probes));
  set(socket, IPPROTO_TCP, TCP_KEEPIDLE, interval_s);
  set(socket, IPPROTO_TCP, TCP_KEEPINTVL, interval_s);
  set(socket, IPPROTO_TCP, TCP_KEEPCNT, probes);
  if (may_tune(socket)) setsockopt(socket, IPPROTO_TCP, TCP_CONGESTION, "bbr", 3);
}

// A live peer that stops reading still answers every window probe. With nothing to send, a lost probe means
// little, since the next one follows only after a minute.
double unacknowledged_s(int socket) {
  const auto state = read_tcp_info(socket);
  const bool retransmitting =
      state && (state->tcpi_retransmits > 0 || (state->tcpi_probes > 1 && state->tcpi_notsent_bytes > 0));
  return retransmitting ? 1e-3 * state->tcpi_last_ack_recv : 0;
}

double bytes_on_the_wire(int socket) {
  constexpr std::uint32_t max_jumbo_bytes = 9000;
  const auto state = read_tcp_info(socket);
  if (!state) return 0;
  const auto bytes = static_cast<double>(state->tcpi_bytes_sent);
  const bool is_loopback = state->tcpi_advmss > max_jumbo_bytes;
  if (!is_loopback) return bytes + packet_header_bytes * state->tcpi_segs_out;
  // Machines on loopback emulate a real link, which would divide their segments, and acknowledge every second
  // one. The actual acknowledgments do not count: the emulated latency keeps replies from carrying them.
  const double segments = std::max<double>(state->tcpi_data_segs_out, bytes / packet_payload_bytes);
  const double acknowledgments = static_cast<double>(state->tcpi_bytes_received) / (2 * packet_payload_bytes);
  return bytes + packet_header_bytes * (segments + acknowledgments);
}

bool all_acknowledged(int socket) {
  const auto state = read_tcp_info(socket);
  return !state || (state->tcpi_unacked == 0 && state->tcpi_notsent_bytes == 0);
}

}  // namespace tacit::tcp
