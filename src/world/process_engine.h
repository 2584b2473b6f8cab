// The engine of a node that has a process of its own: rounds over a wire.
#pragma once

#include <array>
#include <chrono>
#include <memory>

#include "world/arena.h"
#include "world/engine.h"
#include "world/process_world.h"
#include "world/wire_rounds.h"

namespace tacit {

// Where a node sits in its job.
struct Seat {
  int rank = 0, size = 1;
  double timeout_s = 300;                       // longest wait for another rank in which no byte comes
  std::chrono::steady_clock::time_point begin;  // when all ranks began
  bool may_regroup = false;                     // members may go and come
  std::function<void()> poll = {};              // see ProcessWorld::set_poll_callback
};

class ProcessEngine : public Engine, private Listener {
 public:
  ProcessEngine(Wire& wire, const Seat& seat);
  ~ProcessEngine() override { wire_.attach(nullptr); }
  ProcessEngine(const ProcessEngine&) = delete;
  ProcessEngine& operator=(const ProcessEngine&) = delete;

  int rank() const final { return seat_.rank; }
  int size() const final { return seat_.size; }
  const Ops& ops() const final { return host_ops(); }
  std::span<std::byte> memory(std::size_t bytes) override { return arena_.memory(bytes); }
  std::span<std::byte> scratch(std::size_t bytes) final { return arena_.memory(bytes); }
  std::span<std::byte> workspace(std::size_t bytes) final { return arena_.memory(bytes); }

  Request exchange(const Exchange& exchange) override;
  Request mean(const Mean& mean) override;

  bool sends_copies() const override { return true; }
  bool works_alone() const final { return wire_.works_alone(); }
  bool may_regroup() const final { return seat_.may_regroup; }
  void computing() final;
  void computed(long step) final;
  double now() const final;
  const Traffic& traffic() const final { return traffic_; }

 protected:
  // Of each channel at most two are open.
  struct Round {
    Round(Wire& wire, Inboxes& inboxes, int rank)
        : exchange(wire, inboxes), mean(wire, inboxes, host_ops(), rank) {}

    std::atomic<long> step{-1};
    bool averages = false;
    double last_came_s = 0;
    WireExchange exchange;
    WireMean mean;
  };

  std::span<const Message> wait(int id) override;
  double last_came_s(int id) const override { return round(id).last_came_s; }
  bool over(int id) const override;
  void release(int id) override;
  void wait_sent(int id) override;

  // These two make that round one over the wire.
  void open(int id, const Exchange& exchange);
  void open(int id, const Mean& mean);
  [[nodiscard]] Round& round(int id) const { return *rounds_[static_cast<std::size_t>(id)]; }
  // Waits until `pending` is zero; `id` is the round that it belongs to. Throws Error at the deadline.
  void await(int id, const std::atomic<int>& pending);

  Wire& wire_;
  const Seat seat_;
  Traffic traffic_;
  RoundIds ids_;

 private:
  void came(int peer, const Tag& tag, const Landed& bytes) final;
  void left(int peer, const Tag& tag, std::size_t first, std::size_t last) final;
  [[nodiscard]] Round& round_of(const Tag& tag) const;
  [[nodiscard]] Status waiting(int id, double since) const;
  [[noreturn]] void give_up(int id, double since) const;

  Arena arena_;
  Inboxes inboxes_;
  std::array<std::unique_ptr<Round>, RoundIds::count> rounds_;
  std::atomic<std::size_t> moved_{0};  // bytes that have come and left
  Status status_;
};

// Of one process, whose node has nobody to talk to.
std::unique_ptr<World> make_alone();

}  // namespace tacit
