#include "simulator/site_traffic.h"

#include <algorithm>
#include <cmath>

#include "backends/tcp/frame.h"
#include "backends/tcp/handshake.h"
#include "backends/tcp/messages.h"
#include "backends/tcp/traffic.h"

namespace tacit::site_traffic {
namespace {

constexpr double packet_header_bytes = tcp::packet_header_bytes(/*is_ipv6=*/false, /*has_timestamps=*/true);
constexpr double max_packet_bytes = 1514;
constexpr double segments_per_ack = 2;                                  // RFC 5681
constexpr double record_header_bytes = 22, max_record_bytes = 1 << 14;  // RFC 8446
constexpr double max_chunk_bytes = 256 << 10;
constexpr double heartbeat_timeout_s = 10;
// Counted on real connections: the JSON of a PyTorch site, and both directions of a callback.
constexpr double report_text_bytes = 420;
constexpr double tls_handshake_bytes = 678, callback_packets = 17;

double frame_bytes(double message_bytes) {
  return message_bytes + tcp::header_bytes * std::max(1.0, std::ceil(message_bytes / max_chunk_bytes));
}

template <class Body>
double control_message_bytes(const Body& body) {
  return static_cast<double>(tcp::message_header_bytes + tcp::pack(body).size());
}

}  // namespace

double write_bytes(double bytes) {
  const double encrypted = bytes + record_header_bytes * std::ceil(bytes / max_record_bytes);
  const double segments = std::ceil(encrypted / (max_packet_bytes - packet_header_bytes));
  return encrypted + packet_header_bytes * (segments + std::ceil(segments / segments_per_ack));
}

// Simulated sites have no UpdateGuard, whose frame a real site writes together with an average's scalars.
double message_bytes(Channel channel, const Message& message) {
  const bool has_norms = channel == Channel::average && !message.scalars.empty();
  const double norm_bytes = has_norms ? frame_bytes(3 * sizeof(double)) : 0;
  return write_bytes(norm_bytes + frame_bytes(static_cast<double>(message.size())));
}

// The reduce-scatter carries the scalars, the weight and the arrival time. See TransportAllReduce.
double all_reduce_bytes(const AllReduceOp& op) {
  const double slice_bytes = static_cast<double>(op.buffer.size * element_size(op.dtype)) / op.group.count;
  const auto scalar_bytes = static_cast<double>((op.scalars.size() + 2) * sizeof(double));
  const double gather_bytes = slice_bytes > 0 ? write_bytes(frame_bytes(slice_bytes)) : 0;
  return (op.group.count - 1) * (write_bytes(frame_bytes(slice_bytes + scalar_bytes)) + gather_bytes);
}

double control_bytes_per_s(int rank, int sites) {
  if (sites < 2) return 0;
  constexpr double heartbeat_s =
      tcp::site_heartbeat_ticks(heartbeat_timeout_s) * tcp::tick_interval_s(heartbeat_timeout_s);
  constexpr double report_s = tcp::site_report_interval_s(heartbeat_timeout_s);
  constexpr double callback = tcp::hello_bytes + tcp::response_bytes + tcp::proof_bytes + tcp::verdict_bytes +
                              4 * record_header_bytes + tls_handshake_bytes +
                              callback_packets * packet_header_bytes;
  const double peers = sites - 1;
  const double callbacks_per_s = peers * callback / tcp::settled_interval_s;
  const double heartbeat = control_message_bytes(Status{});
  const double report = write_bytes(control_message_bytes(tcp::SiteReport{}) + report_text_bytes);
  if (rank > 0) return callbacks_per_s + write_bytes(heartbeat) / heartbeat_s + report / report_s;
  const double digest =
      control_message_bytes(std::vector<tcp::StatusReport>(static_cast<std::size_t>(sites - 2)));
  return callbacks_per_s +
         peers * (write_bytes(heartbeat + digest) / heartbeat_s + peers * report / report_s);
}

// TCP divides a saturated link among its connections, of which at least half carry data.
double available_fraction(int rank, int sites, double s_per_byte) {
  return std::max(0.5, 1 - control_bytes_per_s(rank, sites) * s_per_byte);
}

}  // namespace tacit::site_traffic
