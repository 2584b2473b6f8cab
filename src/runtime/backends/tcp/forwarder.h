// Carries the connections of sites that cannot reach each other. See docs/reference/wire-format.md.
#pragma once

#include <array>
#include <atomic>
#include <list>
#include <map>

#include "backends/tcp/event_loop.h"
#include "backends/tcp/stream.h"
#include "tacit/tunnel.h"

namespace tacit::tcp {

// Use only on the event loop thread unless noted otherwise. Must outlive the loop's pending handlers.
class Forwarder {
 public:
  explicit Forwarder(Scheduler& loop) : loop_(loop) {}

  // Copies in both directions until either end closes.
  void splice(std::unique_ptr<Stream> one, std::unique_ptr<Stream> other, tacit_rate_limit limit = {});
  // Like splice(), but first sends one byte to the client as a confirmation.
  void connect(std::unique_ptr<Stream> client, std::unique_ptr<Stream> server);
  // Closes all connections, and those that are later passed to connect().
  void close();
  [[nodiscard]] std::size_t forwarded_bytes() const { return bytes_; }
  // Thread-safe.
  [[nodiscard]] bool is_idle() const { return open_ == 0; }

 private:
  struct End {
    std::unique_ptr<Stream> stream;
    End* other = nullptr;
    double bytes_per_s = 0;
    double* due_s = nullptr;  // in `due_s_`
    Timer delay = {};
    bool is_closed = false;
    std::array<std::byte, 1 << 14> received{};  // one TLS record
  };

  struct Link {
    End client, server;
  };

  Link& add_link(std::unique_ptr<Stream> client, std::unique_ptr<Stream> server, tacit_rate_limit limit);
  void read(End& end);
  void write_when_due(End& end, std::size_t bytes);
  void write(End& end, std::size_t bytes);

  Scheduler& loop_;
  std::list<Link> links_;
  std::map<std::pair<int, int>, double> due_s_;  // of the latest bytes from one machine to another
  std::atomic<std::size_t> open_ = 0;
  std::size_t bytes_ = 0;
  bool is_closed_ = false;
};

}  // namespace tacit::tcp
