#include "simulator/mailboxes.h"

#include <algorithm>
#include <cassert>

#include "base/error.h"
#include "base/system.h"

namespace tacit {

Mailboxes::Mailboxes(int nodes, bool blocking)
    : blocking_(blocking), mailboxes_(static_cast<std::size_t>(nodes)), arena_(nodes) {}

bool Mailboxes::has_occurred(SlotId id, Event event) {
  const auto [rank, channel, step] = id;
  const Slot& slot = this->slot(rank, channel, step);
  switch (event) {
    case Event::posted: return slot.step.load(std::memory_order_acquire) == step;
    case Event::reduced: return slot.reduced.load(std::memory_order_acquire) == step;
    // A slot is reused only after it has been released.
    case Event::released:
      return slot.step.load(std::memory_order_acquire) != step ||
             slot.readers.load(std::memory_order_acquire) == 0;
  }
  return false;
}

void Mailboxes::wake_waiters(int rank) {
  if (!blocking_) return;
  Mailbox& box = mailboxes_[static_cast<std::size_t>(rank)];
  { const std::lock_guard lock(box.mutex); }  // a waiter has either not checked yet or is already asleep
  box.changed.notify_all();
}

void Mailboxes::publish(int rank, std::atomic<long>& mark, long step) {
  mark.store(step, std::memory_order_release);
  wake_waiters(rank);
}

void Mailboxes::release(int rank, Slot& slot) {
  if (slot.readers.fetch_sub(1, std::memory_order_acq_rel) == 1) wake_waiters(rank);
}

bool Mailboxes::wait(SlotId id, Event event, double seconds) {
  const auto done = [&] { return has_occurred(id, event); };
  if (done()) return true;
  Mailbox& box = mailboxes_[static_cast<std::size_t>(id.rank)];
  std::unique_lock lock(box.mutex);
  box.changed.wait_for(lock, to_duration(seconds), [&] { return failed_.load() || done(); });
  lock.unlock();
  if (done()) return true;
  throw_if_failed();
  return false;
}

void Mailboxes::average(const AllReduceOp& reduction, int part, int parts, Averager& average) {
  average.clear();
  for (int k = 0; k < reduction.group.count; ++k) {
    const Slot& slot = this->slot(reduction.group.member(k), reduction.channel, reduction.step);
    average.add(slice(slot.message.buffer, part, parts), slot.weight);
  }
  if (average.inputs().front().size > 0) average.write(average.inputs(), reduction.dtype);
}

double Mailboxes::sum_scalars(const AllReduceOp& reduction, std::span<double> sums) {
  std::fill(sums.begin(), sums.end(), 0.0);
  double last_s = 0;
  for (int k = 0; k < reduction.group.count; ++k) {
    const Slot& slot = this->slot(reduction.group.member(k), reduction.channel, reduction.step);
    last_s = std::max(last_s, slot.posted_s);
    for (std::size_t r = 0; r < sums.size(); ++r) sums[r] += slot.scalars[r];
  }
  return last_s;
}

void Mailboxes::fail(const std::exception_ptr& error) {
  {
    const MutexLock lock(failure_mutex_);
    if (!failure_) failure_ = error;
  }
  failed_.store(true);
  for (int rank = 0; rank < nodes(); ++rank) wake_waiters(rank);
}

void Mailboxes::throw_if_failed() {
  if (!failed_.load()) return;
  const MutexLock lock(failure_mutex_);
  std::rethrow_exception(failure_);
}

int MailboxEngine::open_round(Channel channel, long step) {
  const auto id = static_cast<int>(std::ranges::find(rounds_, false, &MailboxRound::used) - rounds_.begin());
  if (id == std::ssize(rounds_)) fail("node {}: too many open rounds ({}) at step {}", rank_, id, step);
  MailboxRound& round = rounds_[static_cast<std::size_t>(id)];
  round.used = true;
  round.channel = channel;
  round.step = step;
  round.own_slot = &mailboxes_.next_slot(rank_, channel);
  return id;
}

Request MailboxEngine::exchange(const NeighborExchange& exchange) {
  const int id = open_round(exchange.channel, exchange.step);
  MailboxRound& round = rounds_[static_cast<std::size_t>(id)];
  Slot& slot = *round.own_slot;
  assert((is_elastic() || slot.readers.load() == 0) && "the slot is still being read");
  round.is_all_reduce = false;
  round.from.assign(exchange.from.begin(), exchange.from.end());
  slot.message = exchange.message;
  slot.scalars.assign(exchange.message.scalars.begin(), exchange.message.scalars.end());
  slot.message.scalars = slot.scalars;
  slot.readers.store(static_cast<int>(exchange.to.size()));
  slot.to.assign(exchange.to.begin(), exchange.to.end());
  slot.ends.assign(exchange.ends.begin(), exchange.ends.end());
  on_exchange(exchange, slot);
  traffic_.count(exchange);
  mailboxes_.publish(rank_, slot.step, exchange.step);
  return {this, id};
}

Request MailboxEngine::all_reduce(const AllReduceOp& reduction) {
  const int id = open_round(reduction.channel, reduction.step);
  MailboxRound& round = rounds_[static_cast<std::size_t>(id)];
  Slot& slot = *round.own_slot;
  round.is_all_reduce = true;
  round.reduction = reduction;
  round.last_arrival_s = 0;
  slot.message = {reduction.buffer, {}, {}};
  slot.scalars.assign(reduction.scalars.begin(), reduction.scalars.end());
  slot.weight = reduction.weight;
  slot.posted_s = now();
  traffic_.count(reduction);
  on_all_reduce(reduction, slot);
  mailboxes_.publish(rank_, slot.step, reduction.step);
  return {this, id};
}

std::span<const Message> MailboxEngine::wait(int id) {
  check_interrupted();
  MailboxRound& round = rounds_[static_cast<std::size_t>(id)];
  round.slots.clear();
  round.messages.clear();
  if (round.is_all_reduce) {
    reduce(round);
  } else {
    for (const int peer : round.from) {
      await(peer, round, Event::posted);
      round.slots.push_back(&mailboxes_.slot(peer, round.channel, round.step));
      round.messages.push_back(round.slots.back()->message_for(rank_));
    }
  }
  on_received(round);
  return round.messages;
}

void MailboxEngine::release(int id) {
  MailboxRound& round = rounds_[static_cast<std::size_t>(id)];
  for (std::size_t k = 0; k < round.from.size(); ++k) mailboxes_.release(round.from[k], *round.slots[k]);
}

void MailboxEngine::wait_sent(int id) {
  check_interrupted();
  MailboxRound& round = rounds_[static_cast<std::size_t>(id)];
  if (!round.is_all_reduce) await(rank_, round, Event::released);
  round.used = false;
}

}  // namespace tacit
