// Carries the connections of sites that cannot reach each other. See docs/reference/wire-format.md.
#pragma once

#include <array>
#include <atomic>
#include <list>

#include "backends/tcp/event_loop.h"
#include "backends/tcp/stream.h"

namespace tacit::tcp {

// Use only on the event loop thread unless noted otherwise. Must outlive the loop's pending handlers.
class Forwarder {
 public:
  explicit Forwarder(Scheduler& loop) : loop_(loop) {}

  // Copies in both directions until either end closes. A positive `bytes_per_s` limits each direction.
  void splice(std::unique_ptr<Stream> one, std::unique_ptr<Stream> other, double bytes_per_s = 0);
  // Like splice(), but first sends one byte to the client as a confirmation.
  void connect(std::unique_ptr<Stream> client, std::unique_ptr<Stream> server);
  [[nodiscard]] std::size_t forwarded_bytes() const { return bytes_; }
  // Thread-safe.
  [[nodiscard]] bool is_idle() const { return open_ == 0; }

 private:
  struct End {
    std::unique_ptr<Stream> stream;
    End* other = nullptr;
    double bytes_per_s = 0;
    double due_s = 0;  // of the latest bytes, at that rate
    Timer delay = {};
    bool is_closed = false;
    std::array<std::byte, 1 << 14> received{};  // one TLS record
  };

  struct Link {
    End client, server;
  };

  Link& add_link(std::unique_ptr<Stream> client, std::unique_ptr<Stream> server, double bytes_per_s);
  void read(End& end);
  void write_when_due(End& end, std::size_t bytes);
  void write(End& end, std::size_t bytes);

  Scheduler& loop_;
  std::list<Link> links_;
  std::atomic<std::size_t> open_ = 0;
  std::size_t bytes_ = 0;
};

}  // namespace tacit::tcp
