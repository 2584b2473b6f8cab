// The engine of a node that runs in its own process and communicates through a Transport.
#pragma once

#include <array>
#include <chrono>
#include <memory>

#include "backends/arena.h"
#include "backends/collectives.h"
#include "backends/engine.h"
#include "backends/process_backend.h"

namespace tacit {

// Makes each round count on all remaining nodes or on none: a node uses a result only once all have voted
// that they hold it. See docs/concepts/membership.md.
class Commits {
 public:
  // Votes for a round that is complete on this node. Thread-safe, and does not block.
  virtual void vote(const std::string& round, double timeout_s) = 0;
  // Waits for the commit of a round, or throws MembershipChanged.
  virtual void await_commit(const std::string& round) = 0;
  // Runs a wait for transfers. If that fails, reports the node at fault, or else the one that `late_node`
  // returns, and waits for the membership to change. Returns early once it has.
  virtual void await_transfers(const std::function<void()>& wait, const std::function<int()>& late_node) = 0;

 protected:
  ~Commits() = default;
};

// A rank's position in its job and the settings of its engine.
struct RankContext {
  int rank = 0, size = 1;
  double timeout_s = 300;                       // maximum wait for another rank while no data arrives
  std::chrono::steady_clock::time_point begin;  // start time of the run
  bool elastic = false;                         // the membership may change
  std::function<void()> poll = {};              // see `ProcessBackend::set_poll_callback`
  Commits* commits = nullptr;                   // if rounds need them
};

class ProcessEngine : public Engine, private TransportObserver {
 public:
  ProcessEngine(Transport& transport, const RankContext& context);
  ~ProcessEngine() override { transport_.attach(nullptr); }
  ProcessEngine(const ProcessEngine&) = delete;
  ProcessEngine& operator=(const ProcessEngine&) = delete;

  int rank() const final { return context_.rank; }
  int size() const final { return context_.size; }
  std::span<std::byte> memory(std::size_t bytes) override { return arena_.allocate(bytes); }
  std::span<std::byte> scratch(std::size_t bytes) final { return arena_.allocate(bytes); }

  Request exchange(const NeighborExchange& exchange) override;
  Request all_reduce(const AllReduceOp& op) override;

  void set_coalescing(bool enabled) final { transport_.set_coalescing(enabled); }
  void set_timeout(double seconds) final { context_.timeout_s = seconds; }
  void rewind() final { rewinds_ = (rewinds_ + 1) % (1 << 14); }

  bool sends_copies() const override { return true; }
  bool has_async_progress() const final { return transport_.has_async_progress(); }
  bool is_elastic() const final { return context_.elastic; }
  bool changes_in_lockstep() const final { return context_.commits != nullptr; }
  void begin_compute() final;
  void end_compute(long step) final { status_.step = step; }
  double now() const final;
  const Traffic& traffic() const final { return traffic_; }

 protected:
  struct Round {
    Round(Transport& transport, ReceiveBufferPool& pool)
        : exchange(transport, pool), all_reduce(transport, pool) {}

    std::atomic<long> step{-1};
    double last_arrival_s = 0;
    std::atomic<double> received_s = 0, confirmed_s = 0;
    std::string uncommitted;  // the round's name, until its commit has arrived
    double timeout_s = 0;
    std::atomic<bool> owes_vote = false;
    TransportExchange exchange;
    TransportAllReduce all_reduce;
    TransportRound* active = &exchange;  // whichever of the two was opened last
  };

  std::span<const Message> wait(int id) override;
  double last_arrival_s(int id) const final { return round(id).last_arrival_s; }
  double received_s(int id) const final { return has_async_progress() ? round(id).received_s.load() : now(); }
  double confirmed_s(int id) const final { return std::min(round(id).confirmed_s.load(), now()); }
  bool is_complete(int id) const override { return round(id).active->pending_receives() == 0; }
  void release(int id) override { round(id).exchange.release(); }
  void wait_sent(int id) override;

  // Returns a NeighborExchange or AllReduceOp with its complete tag.
  template <class Operation>
  [[nodiscard]] Operation tagged(Operation operation) const {
    operation.step += rewinds_ << 48;
    return operation;
  }
  // Opens round `id` on the transport.
  void open(int id, const NeighborExchange& exchange);
  [[nodiscard]] Round& round(int id) const { return *rounds_[static_cast<std::size_t>(id)]; }
  // Blocks until `pending`, a counter of round `id`, is zero. Throws RuntimeError on timeout.
  void await(int id, const std::atomic<int>& pending);

  Transport& transport_;
  RankContext context_;
  Traffic traffic_;
  RoundIds ids_;

 private:
  void on_received(int peer, const Tag& tag, const ByteRange& bytes) final;
  void on_sent(int peer, const Tag& tag, std::size_t first, std::size_t last) final;
  void expect_commit(int id);
  void vote_if_complete(Round& current) const;
  void block(int id, const std::atomic<int>& pending);
  [[nodiscard]] Round& find_round(const Tag& tag) const;
  [[nodiscard]] Status waiting_status(int id, double since) const;
  [[noreturn]] void fail_timeout(int id, double since) const;

  Arena arena_;
  ReceiveBufferPool pool_;
  std::array<std::unique_ptr<Round>, RoundIds::count> rounds_;
  std::atomic<std::size_t> bytes_transferred_{0};  // bytes sent and received
  Status status_;
  long rewinds_ = 0;
  std::array<long, channels> opened_{};  // rounds, by channel
};

// Returns a backend with a single node and no communication.
std::unique_ptr<Backend> make_single_node_backend();

}  // namespace tacit
