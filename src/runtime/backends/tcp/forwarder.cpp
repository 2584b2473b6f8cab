#include "backends/tcp/forwarder.h"

#include <algorithm>

namespace tacit::tcp {

void Forwarder::splice(std::unique_ptr<Stream> one, std::unique_ptr<Stream> other, double bytes_per_s) {
  Link& link = add_link(std::move(one), std::move(other), bytes_per_s);
  read(link.server);
  read(link.client);
}

void Forwarder::connect(std::unique_ptr<Stream> client, std::unique_ptr<Stream> server) {
  Link& link = add_link(std::move(client), std::move(server), 0);
  write(link.server, 1);
  read(link.client);
}

Forwarder::Link& Forwarder::add_link(std::unique_ptr<Stream> client, std::unique_ptr<Stream> server,
                                     double bytes_per_s) {
  client->begin_payload();
  server->begin_payload();
  Link& link = links_.emplace_back();
  link.client = {std::move(client), &link.server, bytes_per_s};
  link.server = {std::move(server), &link.client, bytes_per_s};
  open_ = links_.size();
  return link;
}

void Forwarder::read(End& end) {
  end.stream->read_some(end.received, [this, &end](const std::error_code& error, std::size_t bytes) {
    if (!error) return write_when_due(end, bytes);
    end.is_closed = true;
    loop_.post([this] {
      links_.remove_if([](const Link& link) { return link.client.is_closed || link.server.is_closed; });
      open_ = links_.size();
    });
  });
}

void Forwarder::write_when_due(End& end, std::size_t bytes) {
  constexpr double timer_slack_s = 0.002;  // a late timer must not lower the rate
  if (end.bytes_per_s <= 0) return write(end, bytes);
  end.due_s = std::max(end.due_s, loop_.now() - timer_slack_s) + static_cast<double>(bytes) / end.bytes_per_s;
  end.delay = loop_.after(std::max(0.0, end.due_s - loop_.now()), [this, &end, bytes] { write(end, bytes); });
}

// Passes on what an end has sent. An error is left to the other end's read, so that its last bytes arrive.
void Forwarder::write(End& end, std::size_t bytes) {
  bytes_ += bytes;
  write_all(*end.other->stream, std::span(end.received).first(bytes),
            [this, &end](const auto&) { read(end); });
}

}  // namespace tacit::tcp
