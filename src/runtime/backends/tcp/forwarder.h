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

  // Sends one byte to the client as a confirmation. Then copies in both directions until either end closes.
  void connect(std::unique_ptr<Stream> client, std::unique_ptr<Stream> server);
  [[nodiscard]] std::size_t forwarded_bytes() const { return bytes_; }
  // Thread-safe.
  [[nodiscard]] bool is_idle() const { return open_ == 0; }

 private:
  struct End {
    std::unique_ptr<Stream> stream;
    End* other = nullptr;
    bool is_closed = false;
    std::array<std::byte, 1 << 14> received{};  // one TLS record
  };

  struct Link {
    End client, server;
  };

  void read(End& end);
  void write(End& end, std::size_t bytes);

  Scheduler& loop_;
  std::list<Link> links_;
  std::atomic<std::size_t> open_ = 0;
  std::size_t bytes_ = 0;
};

}  // namespace tacit::tcp
