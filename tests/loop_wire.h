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

#include "base/key.h"
#include "world/process_engine.h"
#include "world/world.h"

namespace tacit::test {

class LoopHub;

class LoopWire final : public Wire {
 public:
  LoopWire(LoopHub& hub, int rank) : hub_(hub), rank_(rank) {}

  std::size_t piece() const override;
  void attach(Listener* listener) override;
  void send(const Sending& sending) override;
  void receive(const Receiving& receiving) override;
  bool wait(const std::atomic<int>& pending, double seconds) override;
  void publish(const Status& status) override { status_ = status; }
  std::string others() const override { return "no status available"; }
  double moved_elsewhere() const override;
  const Member& member(int /*rank*/) const override { return member_; }
  [[nodiscard]] const Status& status() const { return status_; }

 private:
  LoopHub& hub_;
  const int rank_;
  Status status_;
  Member member_{"here", "", "", 1};
};

// Delivers chunks in a seeded random order. With zero streams, a chunk arrives as soon as its receive is
// posted and may overtake any other. With one or more streams per pair of ranks, each advance() moves one
// chunk, each such move consumes a whole wait(), and a chunk without a receive blocks its stream.
class LoopHub {
 public:
  LoopHub(int nodes, std::size_t piece, std::uint64_t seed, std::size_t streams = 0);

  [[nodiscard]] LoopWire& wire(int rank) { return *wires_[static_cast<std::size_t>(rank)]; }
  [[nodiscard]] std::size_t piece() const { return piece_; }
  // Stops delivering messages from `rank`.
  void silence(int rank) { silent_ = rank; }
  // Moves one chunk. Returns false if none can move.
  bool move();

 private:
  friend class LoopWire;
  struct Piece {
    Sending what;
    std::vector<double> head;
    std::vector<std::byte> bytes;  // copied when sent
  };
  struct Stream {
    std::deque<Piece> waiting, under_way;
  };
  using Way = std::tuple<int, int, std::size_t>;          // source, destination, stream
  using Name = std::tuple<int, int, Channel, int, long>;  // destination, source, tag

  void deliver();
  [[nodiscard]] const Receiving* awaited(const Way& way, const Stream& stream) const;
  void leave(const Way& way);
  void arrive(const Way& way);
  void forget(int rank);

  const std::size_t piece_, streams_;
  Key key_;
  std::uint64_t moves_ = 0;
  std::size_t sent_ = 0;  // with zero streams, each chunk gets its own
  int silent_ = -1;
  std::recursive_mutex mutex_;
  std::condition_variable_any changed_;
  bool delivering_ = false;
  std::vector<std::unique_ptr<LoopWire>> wires_;
  std::vector<Listener*> listeners_;
  std::map<Way, Stream> ways_;  // nonempty streams only
  std::map<Name, Receiving> awaited_;
};

// A backend with one thread per node, each with a ProcessEngine on a LoopbackTransport.
class LoopWorld final : public World {
 public:
  LoopWorld(int nodes, std::size_t piece, std::uint64_t seed, std::size_t streams = 0)
      : hub_(nodes, piece, seed, streams), nodes_(nodes) {}
  [[nodiscard]] LoopHub& hub() { return hub_; }
  int nodes() const override { return nodes_; }
  void run(const NodeFactory& make) override;

  double timeout_s = 30;
  std::vector<std::string> said;  // per rank; empty on success

 private:
  LoopHub hub_;
  int nodes_;
};

}  // namespace tacit::test
