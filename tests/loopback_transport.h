// In-process transports for testing the code built on Transport.
#pragma once

#include <condition_variable>
#include <deque>
#include <map>
#include <memory>
#include <mutex>
#include <string>
#include <tuple>
#include <vector>

#include "backends/backend.h"
#include "backends/process_engine.h"
#include "base/key.h"

namespace tacit::test {

class LoopbackHub;

class LoopbackTransport final : public Transport {
 public:
  LoopbackTransport(LoopbackHub& hub, int rank) : hub_(hub), rank_(rank) {}

  std::size_t chunk_size() const override;
  void attach(TransportObserver* observer) override;
  void send(const SendOp& op) override;
  void receive(const ReceiveOp& op) override;
  bool wait(const std::atomic<int>& pending, double seconds) override;
  void publish(const Status& status) override { status_ = status; }
  std::string describe_others() const override { return "no status available"; }
  double peer_bytes_transferred() const override;
  const Member& member(int /*rank*/) const override { return member_; }
  [[nodiscard]] const Status& status() const { return status_; }

 private:
  LoopbackHub& hub_;
  const int rank_;
  Status status_;
  Member member_{"here", "", "", 1};
};

// Delivers chunks in a seeded random order. With zero streams, a chunk arrives as soon as its receive is
// posted and may overtake any other. With one or more streams per pair of ranks, each advance() moves one
// chunk, each such move consumes a whole wait(), and a chunk without a receive blocks its stream.
class LoopbackHub {
 public:
  LoopbackHub(int nodes, std::size_t chunk_size, std::uint64_t seed, std::size_t streams = 0);

  [[nodiscard]] LoopbackTransport& transport(int rank) {
    return *transports_[static_cast<std::size_t>(rank)];
  }
  [[nodiscard]] std::size_t chunk_size() const { return chunk_size_; }
  // Stops delivering messages from `rank`.
  void partition(int rank) { partitioned_ = rank; }
  // Moves one chunk. Returns false if none can move.
  bool advance();

 private:
  friend class LoopbackTransport;
  struct Chunk {
    SendOp op;
    std::vector<double> scalars;
    std::vector<std::byte> bytes;  // copied when sent
  };
  struct Stream {
    std::deque<Chunk> waiting, in_flight;
  };
  using StreamId = std::tuple<int, int, std::size_t>;           // source, destination, stream
  using ReceiveKey = std::tuple<int, int, Channel, int, long>;  // destination, source, tag

  void deliver();
  [[nodiscard]] const ReceiveOp* find_receive(const StreamId& id, const Stream& stream) const;
  void send_chunk(const StreamId& id);
  void deliver_chunk(const StreamId& id);
  void detach(int rank);

  const std::size_t chunk_size_, streams_;
  Key key_;
  std::uint64_t moves_ = 0;
  std::size_t sent_ = 0;  // with zero streams, each chunk gets its own
  int partitioned_ = -1;
  std::recursive_mutex mutex_;
  std::condition_variable_any changed_;
  bool delivering_ = false;
  std::vector<std::unique_ptr<LoopbackTransport>> transports_;
  std::vector<TransportObserver*> observers_;
  std::map<StreamId, Stream> active_streams_;  // nonempty streams only
  std::map<ReceiveKey, ReceiveOp> posted_receives_;
};

// A backend with one thread per node, each with a ProcessEngine on a LoopbackTransport.
class LoopbackBackend final : public Backend {
 public:
  LoopbackBackend(int nodes, std::size_t chunk_size, std::uint64_t seed, std::size_t streams = 0)
      : hub_(nodes, chunk_size, seed, streams), nodes_(nodes) {}
  [[nodiscard]] LoopbackHub& hub() { return hub_; }
  int nodes() const override { return nodes_; }
  void run(const NodeFactory& make) override;

  double timeout_s = 30;
  std::vector<std::string> errors;  // per rank; empty on success

 private:
  LoopbackHub hub_;
  int nodes_;
};

}  // namespace tacit::test
