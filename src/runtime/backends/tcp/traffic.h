// The categories of a site's traffic, and the intervals of its control plane.
#pragma once

#include <algorithm>
#include <cstddef>

namespace tacit::tcp {

// The bytes that a site has sent. Their sum is the load on its network interface.
struct SentBytes {
  std::size_t payload = 0;  // model data, including downloads and forwarded connections
  std::size_t control = 0;  // scalars, channels without model data, the control plane and handshakes
  std::size_t headers = 0;  // of frames, TLS, TCP, IP and Ethernet, including ACKs and retransmissions

  SentBytes& operator+=(const SentBytes& other) {
    payload += other.payload;
    control += other.control;
    headers += other.headers;
    return *this;
  }
};

// Returns the size of the Ethernet, IP and TCP headers of a packet.
constexpr std::size_t packet_header_bytes(bool is_ipv6, bool has_timestamps) {
  constexpr std::size_t ethernet = 14, ipv4 = 20, ipv6 = 40, tcp = 20, timestamps = 12;
  return ethernet + (is_ipv6 ? ipv6 : ipv4) + tcp + (has_timestamps ? timestamps : 0);
}

// Returns the interval at which the control plane checks its timeouts.
constexpr double tick_interval_s(double heartbeat_timeout_s) {
  return std::clamp(heartbeat_timeout_s / 8, 0.01, 0.25);
}

// Returns the ticks between a site's heartbeats. A status takes two heartbeats, at most 1.5 s, to reach all
// other sites through the coordinator.
constexpr int site_heartbeat_ticks(double heartbeat_timeout_s) {
  return static_cast<int>(
      std::clamp(heartbeat_timeout_s / 8 / tick_interval_s(heartbeat_timeout_s), 1.0, 3.0));
}

// Returns the interval at which a site publishes its report if it has no urgent change.
constexpr double site_report_interval_s(double heartbeat_timeout_s) {
  return std::clamp(0.3 * heartbeat_timeout_s, 1.0, 3.0);
}

// A callback is renewed often while the other site may need one, and otherwise rarely.
inline constexpr double unsettled_interval_s = 1, settled_interval_s = 10;

}  // namespace tacit::tcp
