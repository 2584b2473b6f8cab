// Copies bytes between pairs of streams, optionally over an emulated link.
#pragma once

#include <atomic>
#include <list>
#include <map>

#include "backends/tcp/network/event_loop.h"
#include "backends/tcp/network/stream.h"

namespace tacit::tcp {

// Emulates a site's link to the other sites. All streams that are read for the site share it.
struct Uplink {
  int site = 0;
  double bytes_per_s = 0;  // including the headers of packets; 0 means no limit
  double delay_s = 0;      // in one direction
};

// Use only on the event loop thread unless noted otherwise. Must outlive the loop's pending handlers.
class Forwarder {
 public:
  explicit Forwarder(Scheduler& loop) : loop_(loop) {}

  // Copies in both directions until either end closes. Each uplink applies to the bytes from one stream.
  void splice(std::unique_ptr<Stream> first, std::unique_ptr<Stream> second, Uplink from_first = {},
              Uplink from_second = {});
  // Closes all connections.
  void close();
  // Thread-safe.
  [[nodiscard]] bool is_idle() const { return open_ == 0; }

 private:
  static constexpr std::size_t buffer_bytes = std::size_t{128} << 10;

  struct End {
    std::unique_ptr<Stream> stream;
    End* other = nullptr;
    double bytes_per_s = 0;
    double* due_s = nullptr;  // in `due_s_`
    Timer delay = {};
    bool is_closed = false;
    std::unique_ptr<std::byte[]> received = std::make_unique_for_overwrite<std::byte[]>(buffer_bytes);
  };

  struct Splice {
    End client, server;
  };

  End make_end(std::unique_ptr<Stream> stream, End& other, const Uplink& uplink);
  void read(End& end);
  void occupy_link(End& end, double wire_bytes);
  void write_when_due(End& end, std::size_t bytes);
  void write(End& end, std::size_t bytes);

  Scheduler& loop_;
  std::list<Splice> links_;
  std::map<int, double> due_s_;  // of the latest bytes from each site
  std::atomic<std::size_t> open_ = 0;
};

}  // namespace tacit::tcp
