// A TCP job in one process, with a transport and an I/O thread per rank and loopback connections that a test
// may tamper with.
#pragma once

#include <asio/io_context.hpp>
#include <asio/ip/tcp.hpp>
#include <map>
#include <mutex>
#include <thread>
#include <tuple>
#include <vector>

#include "world/tcp/tcp_wire.h"

namespace tacit::tcp::test {

using Socket = asio::ip::tcp::socket;
// Returns two connected sockets.
std::pair<Socket, Socket> connected(asio::io_context& one, asio::io_context& other);

// Returns pseudorandom bytes determined by `seed`.
std::vector<std::byte> drawn(std::size_t bytes, std::uint64_t seed);

// The observer's record of a received message.
struct Told {
  std::size_t bytes = 0, total = 0;
  std::vector<std::size_t> offsets;  // chunk offsets in arrival order
};

class WireJob;

// One rank, with its transport and event loop.
class Rank final : private Links, private Listener {
 public:
  Rank(WireJob& job, int rank, int size, const Settings& settings);
  ~Rank() override;
  Rank(const Rank&) = delete;
  Rank& operator=(const Rank&) = delete;

  [[nodiscard]] TcpWire& wire() { return *wire_; }
  [[nodiscard]] Membership& members() { return members_; }
  [[nodiscard]] Loop& loop() { return loop_; }
  // Passes a stream to the transport and waits until it is adopted.
  void adopt(int peer, int index, std::unique_ptr<Stream> stream);

  // Post operations that wait() waits for.
  void send(int peer, const Tag& tag, std::span<const std::byte> body, std::span<const double> head = {});
  void send_part(const Sending& sending);
  void receive(const Receiving& receiving);
  bool wait(double seconds = 20) { return wire_->wait(pending_, seconds); }

  // Returns the record of a received message. Requires `record_messages`.
  [[nodiscard]] Told told(int peer, const Tag& tag);
  bool keeps = true;

 private:
  using Name = std::tuple<int, Channel, int, long>;

  void dial(int peer, int index) override;
  void fail(int culprit, const std::string& what) override;
  void came(int peer, const Tag& tag, const Landed& bytes) override;
  void left(int peer, const Tag& tag, std::size_t first, std::size_t last) override;

  WireJob& job_;
  const int rank_;
  Membership members_;
  Loop loop_;
  std::unique_ptr<TcpWire> wire_;
  std::atomic<int> pending_ = 0;  // in bytes; an empty payload counts as one
  std::mutex mutex_;
  std::map<Name, Told> told_;
  std::map<Name, std::size_t> most_;  // capacity of variable-size receives
};

class WireJob {
 public:
  using Wrap = std::function<std::unique_ptr<Stream>(std::unique_ptr<Stream>)>;

  explicit WireJob(int ranks, const Settings& settings = {});
  ~WireJob();
  WireJob(const WireJob&) = delete;
  WireJob& operator=(const WireJob&) = delete;

  Rank& operator[](int rank) { return *ranks_[static_cast<std::size_t>(rank)]; }
  [[nodiscard]] int size() const { return static_cast<int>(ranks_.size()); }
  void fail(int culprit, const std::string& what);
  // Returns the first failure, for example "rank 1: message".
  [[nodiscard]] std::optional<std::string> failure() const;

  Wrap wrap;  // wraps the client end of each stream
  std::atomic<int> dialled = 0;

 private:
  std::vector<std::unique_ptr<Rank>> ranks_;
  mutable std::mutex mutex_;
  std::optional<std::string> failure_;
  bool over_ = false;  // the transports are being destroyed and must not be woken
};

}  // namespace tacit::tcp::test
