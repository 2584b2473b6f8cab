// In-process message passing for the sim and threads backends. A message points to the sender's memory, so
// payloads are not copied.
#pragma once

#include <algorithm>
#include <array>
#include <atomic>
#include <condition_variable>
#include <exception>
#include <mutex>
#include <vector>

#include "backends/arena.h"
#include "backends/engine.h"
#include "base/mutex.h"
#include "simulator/churn.h"

namespace tacit {

// The data that one node has posted for one round of a channel.
struct Slot {
  std::atomic<long> step{-1};     // step of the current contents
  std::atomic<long> reduced{-1};  // all-reduce: step for which this node's slice is reduced
  std::atomic<int> readers{0};    // receivers that have not released it
  Message message;
  std::vector<double> scalars;  // copied, so that sums can be written in place
  double weight = 1;
  double posted_s = 0;            // by the sender's clock
  std::vector<int> to;            // receivers
  std::vector<std::size_t> ends;  // see NeighborExchange::ends
  std::vector<double> arrival_s;  // simulated arrival times, or the end time of an all-reduce

  [[nodiscard]] std::size_t index_of(int rank) const {
    return static_cast<std::size_t>(std::lower_bound(to.begin(), to.end(), rank) - to.begin());
  }
  [[nodiscard]] Message message_for(int rank) const {
    return NeighborExchange{{}, 0, message, {}, {}, 0, ends}.message_for(ends.empty() ? 0 : index_of(rank));
  }
};

enum class Event : unsigned char { posted, reduced, released };

// Identifies the slot that a node posts for one round.
struct SlotId {
  int rank;
  Channel channel;
  long step;
};

class Mailboxes {
  struct Mailbox {
    std::mutex mutex;
    std::condition_variable changed;
    Slot slots[channels][2];
    int next[channels] = {};
  };

 public:
  // Events take locks only if `blocking` is set, that is, if nodes sleep while they wait.
  Mailboxes(int nodes, bool blocking);

  [[nodiscard]] int nodes() const { return static_cast<int>(mailboxes_.size()); }
  std::span<std::byte> memory(std::size_t bytes) { return arena_.allocate(bytes); }

  // Returns the slot posted for `step`, or else the slot that the next post of `rank` will use.
  Slot& slot(int rank, Channel channel, long step) {
    auto& pair = mailboxes_[static_cast<std::size_t>(rank)].slots[static_cast<std::size_t>(channel)];
    return pair[0].step.load(std::memory_order_acquire) == step ? pair[0] : pair[1];
  }
  Slot& next_slot(int rank, Channel channel) {
    Mailbox& box = mailboxes_[static_cast<std::size_t>(rank)];
    auto& next = box.next[static_cast<std::size_t>(channel)];
    next = 1 - next;
    return box.slots[static_cast<std::size_t>(channel)][next];
  }
  [[nodiscard]] bool has_occurred(SlotId id, Event event);

  // Publishes an event of a slot of `rank` and wakes its waiters.
  void publish(int rank, std::atomic<long>& mark, long step);
  void release(int rank, Slot& slot);

  // Blocks until `event` occurs on the slot. Returns false on timeout. Throws if a node has failed.
  bool wait(SlotId id, Event event, double seconds);

  // Averages one of `parts` slices of the members' posted buffers and writes the result into each buffer.
  void average(const AllReduceOp& reduction, int part, int parts, Averager& average);
  // Sums the members' scalars in rank order. Returns the arrival time of the last member.
  double sum_scalars(const AllReduceOp& reduction, std::span<double> sums);

  // Wakes all nodes. Any wait that would block then throws the first error passed here.
  void fail(const std::exception_ptr& error);
  [[nodiscard]] bool failed() const { return failed_.load(); }
  void throw_if_failed();

 private:
  void wake_waiters(int rank);

  const bool blocking_;
  std::vector<Mailbox> mailboxes_;
  Arena arena_;
  std::atomic<bool> failed_{false};
  Mutex failure_mutex_;
  std::exception_ptr failure_ TACIT_GUARDED_BY(failure_mutex_);
};

// The engine of a node whose peers run in the same process. Subclasses provide waiting and a clock.
class MailboxEngine : public Engine {
 public:
  MailboxEngine(Mailboxes& mailboxes, ChurnSimulator& churn, int rank)
      : mailboxes_(mailboxes), churn_(churn), rank_(rank) {}

  int rank() const final { return rank_; }
  int size() const final { return mailboxes_.nodes(); }
  std::span<std::byte> memory(std::size_t bytes) final { return mailboxes_.memory(bytes); }

  Request exchange(const NeighborExchange& exchange) final;
  Request all_reduce(const AllReduceOp& reduction) final;
  bool is_elastic() const final { return churn_.may_change(); }
  const Traffic& traffic() const final { return traffic_; }

 protected:
  // The state of an open round.
  struct MailboxRound {
    bool used = false;
    bool is_all_reduce = false;
    Channel channel{};
    long step = 0;
    Slot* own_slot = nullptr;
    std::vector<int> from;
    std::vector<Slot*> slots;
    std::vector<Message> messages;
    AllReduceOp reduction{};
    double last_arrival_s = 0;
  };

  // Called at each wait. May throw MembershipChanged.
  virtual void check_interrupted() = 0;
  // Blocks until `event` occurs on the slot of `peer`. Throws RuntimeError on deadlock or timeout.
  virtual void await(int peer, const MailboxRound& round, Event event) = 0;
  // Called before a slot is posted, to account for the network cost.
  virtual void on_exchange(const NeighborExchange& /*exchange*/, Slot& /*slot*/) {}
  virtual void on_all_reduce(const AllReduceOp& /*reduction*/, Slot& /*slot*/) {}
  // Called once all messages of the round have arrived.
  virtual void on_received(const MailboxRound& /*round*/) {}
  // Completes an all-reduce, updating its buffer and scalars in place.
  virtual void reduce(MailboxRound& round) = 0;

  Mailboxes& mailboxes_;
  ChurnSimulator& churn_;
  int rank_;
  Traffic traffic_;

 private:
  std::span<const Message> wait(int id) final;
  double last_arrival_s(int id) const final { return rounds_[static_cast<std::size_t>(id)].last_arrival_s; }
  void release(int id) final;
  void wait_sent(int id) final;
  int open_round(Channel channel, long step);

  std::array<MailboxRound, 12> rounds_;
};

}  // namespace tacit
