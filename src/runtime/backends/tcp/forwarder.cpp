#include "backends/tcp/forwarder.h"

namespace tacit::tcp {

void Forwarder::connect(std::unique_ptr<Stream> client, std::unique_ptr<Stream> server) {
  client->begin_payload();
  server->begin_payload();
  Link& link = links_.emplace_back();
  link.client = {std::move(client), &link.server};
  link.server = {std::move(server), &link.client};
  open_ = links_.size();
  write(link.server, 1);
  read(link.client);
}

void Forwarder::read(End& end) {
  end.stream->read_some(end.received, [this, &end](const std::error_code& error, std::size_t bytes) {
    if (!error) return write(end, bytes);
    end.is_closed = true;
    loop_.post([this] {
      links_.remove_if([](const Link& link) { return link.client.is_closed || link.server.is_closed; });
      open_ = links_.size();
    });
  });
}

// Passes on what an end has sent. An error is left to the other end's read, so that its last bytes arrive.
void Forwarder::write(End& end, std::size_t bytes) {
  bytes_ += bytes;
  write_all(*end.other->stream, std::span(end.received).first(bytes),
            [this, &end](const auto&) { read(end); });
}

}  // namespace tacit::tcp
