#include "backends/tcp/network/forwarder.h"

#include <algorithm>
#include <cmath>

#include "backends/tcp/network/delayed_stream.h"
#include "backends/tcp/network/sockets.h"

namespace tacit::tcp {

void Forwarder::splice(std::unique_ptr<Stream> first, std::unique_ptr<Stream> second, Uplink from_first,
                       Uplink from_second) {
  Splice& link = links_.emplace_back();
  link.client = make_end(std::move(first), link.server, from_first);
  link.server = make_end(std::move(second), link.client, from_second);
  open_ = links_.size();
  read(link.server);
  read(link.client);
}

Forwarder::End Forwarder::make_end(std::unique_ptr<Stream> stream, End& other, const Uplink& uplink) {
  return {delay_reads(loop_, std::move(stream), uplink.delay_s), &other, uplink.bytes_per_s,
          &due_s_[uplink.site]};
}

void Forwarder::close() {
  links_.clear();
  open_ = 0;
}

void Forwarder::read(End& end) {
  // On a slow link, connections take short turns, so that small messages pass large ones.
  constexpr double turn_s = 0.005;
  std::size_t size = buffer_bytes;
  if (end.bytes_per_s > 0)
    size = static_cast<std::size_t>(
        std::clamp(turn_s * end.bytes_per_s, packet_payload_bytes, static_cast<double>(size)));
  const auto buffer = std::span(end.received.get(), size);
  end.stream->read_some(buffer, [this, &end](const std::error_code& error, std::size_t bytes) {
    if (!error) return write_when_due(end, bytes);
    end.is_closed = true;
    loop_.post([this] {
      links_.remove_if([](const Splice& link) { return link.client.is_closed || link.server.is_closed; });
      open_ = links_.size();
    });
  });
}

// The link is a token bucket, like a traffic shaper: after a pause, it sends a small burst at once.
void Forwarder::occupy_link(End& end, double wire_bytes) {
  constexpr double min_burst_bytes = 2 * (packet_header_bytes + packet_payload_bytes);
  constexpr double min_burst_s = 0.002;  // a late timer must not lower the rate
  const double burst_s = std::max(min_burst_s, min_burst_bytes / end.bytes_per_s);
  *end.due_s = std::max(*end.due_s, loop_.now() - burst_s) + wire_bytes / end.bytes_per_s;
}

// TCP acknowledges every second packet, which takes time on the link in the other direction.
void Forwarder::write_when_due(End& end, std::size_t bytes) {
  const auto payload_bytes = static_cast<double>(bytes);
  const double header_bytes = packet_header_bytes * std::ceil(payload_bytes / packet_payload_bytes);
  if (end.other->bytes_per_s > 0) occupy_link(*end.other, header_bytes / 2);
  if (end.bytes_per_s <= 0) return write(end, bytes);
  occupy_link(end, payload_bytes + header_bytes);
  end.delay =
      loop_.after(std::max(0.0, *end.due_s - loop_.now()), [this, &end, bytes] { write(end, bytes); });
}

// Passes on what an end has sent. An error is left to the other end's read, so that its last bytes arrive.
void Forwarder::write(End& end, std::size_t bytes) {
  write_all(*end.other->stream, std::span(end.received.get(), bytes),
            [this, &end](const auto&) { read(end); });
}

}  // namespace tacit::tcp
