#include "world/mailboxes.h"

#include <algorithm>
#include <cassert>

#include "base/error.h"
#include "base/system.h"

namespace tacit {
Mailboxes::Mailboxes(int nodes, const Ops& ops, bool wakes)
    : ops_(ops), wakes_(wakes), mailboxes_(static_cast<std::size_t>(nodes)), arena_(ops, nodes) {}

bool Mailboxes::happened(const Posting& posting, Event event, long step) {
  switch (event) {
    case Event::posted: return posting.step.load(std::memory_order_acquire) == step;
    case Event::reduced: return posting.reduced.load(std::memory_order_acquire) == step;
    // A slot is reused only after it has been released.
    case Event::released:
      return posting.step.load(std::memory_order_acquire) != step ||
             posting.readers.load(std::memory_order_acquire) == 0;
  }
  return false;
}

void Mailboxes::announce(int rank, std::atomic<long>& mark, long step) {
  if (!wakes_) return mark.store(step, std::memory_order_release);
  Mailbox& box = mailboxes_[static_cast<std::size_t>(rank)];
  {
    const std::lock_guard lock(box.mutex);
    mark.store(step, std::memory_order_release);
  }
  box.changed.notify_all();
}

void Mailboxes::release(int rank, Posting& posting) {
  if (posting.readers.fetch_sub(1, std::memory_order_acq_rel) != 1 || !wakes_) return;
  Mailbox& box = mailboxes_[static_cast<std::size_t>(rank)];
  { const std::lock_guard lock(box.mutex); }  // the owner has not checked yet or is already waiting
  box.changed.notify_all();
}

bool Mailboxes::wait(const Awaited& what, double seconds) {
  const auto over = [&] {
    return happened(posting(what.rank, what.channel, what.step), what.event, what.step);
  };
  if (over()) return true;
  Mailbox& box = mailboxes_[static_cast<std::size_t>(what.rank)];
  std::unique_lock lock(box.mutex);
  box.changed.wait_for(lock, duration_of(seconds), [&] { return failed_.load() || over(); });
  lock.unlock();
  if (over()) return true;
  throw_if_failed();
  return false;
}

void Mailboxes::average(const Mean& mean, int part, int parts, Average& average) {
  average.clear();
  for (int k = 0; k < mean.group.count; ++k) {
    const Posting& posting = this->posting(mean.group.member(k), mean.channel, mean.step);
    average.add(slice(posting.message.buffer, part, parts), posting.weight);
  }
  if (average.added().front().size > 0) average.write(ops_, average.added(), mean.number);
}

double Mailboxes::sum_scalars(const Mean& mean, std::span<double> sums) {
  std::fill(sums.begin(), sums.end(), 0.0);
  double last_s = 0;
  for (int k = 0; k < mean.group.count; ++k) {
    const Posting& posting = this->posting(mean.group.member(k), mean.channel, mean.step);
    last_s = std::max(last_s, posting.posted_s);
    for (std::size_t r = 0; r < sums.size(); ++r) sums[r] += posting.scalars[r];
  }
  return last_s;
}

void Mailboxes::fail(const std::exception_ptr& why) {
  {
    const std::lock_guard lock(failure_mutex_);
    if (!failure_) failure_ = why;
  }
  failed_.store(true);
  for (Mailbox& box : mailboxes_) {
    { const std::lock_guard lock(box.mutex); }
    box.changed.notify_all();
  }
}

void Mailboxes::throw_if_failed() {
  if (!failed_.load()) return;
  const std::lock_guard lock(failure_mutex_);
  std::rethrow_exception(failure_);
}

int MailboxEngine::open_round(Channel channel, long step) {
  int id = 0;
  while (id < static_cast<int>(rounds_.size()) && rounds_[static_cast<std::size_t>(id)].used) ++id;
  if (id == static_cast<int>(rounds_.size())) {
    fail("node {}: too many open rounds ({}) at step {}", rank_, id, step);
  }
  Round& round = rounds_[static_cast<std::size_t>(id)];
  round.used = true;
  round.channel = channel;
  round.step = step;
  round.mine = &mailboxes_.fresh_posting(rank_, channel);
  return id;
}

Request MailboxEngine::exchange(const Exchange& exchange) {
  const int id = open_round(exchange.channel, exchange.step);
  Round& round = rounds_[static_cast<std::size_t>(id)];
  Posting& posting = *round.mine;
  assert((may_regroup() || posting.readers.load() == 0) && "the slot is still being read");
  round.averages = false;
  round.from.assign(exchange.from.begin(), exchange.from.end());
  posting.message = exchange.message;
  posting.scalars.assign(exchange.message.scalars.begin(), exchange.message.scalars.end());
  posting.message.scalars = posting.scalars;
  posting.readers.store(static_cast<int>(exchange.to.size()));
  posting.to.assign(exchange.to.begin(), exchange.to.end());
  posting.ends.assign(exchange.ends.begin(), exchange.ends.end());
  sending(exchange, posting);
  traffic_.count(exchange);
  mailboxes_.announce(rank_, posting.step, exchange.step);
  return {this, id};
}

Request MailboxEngine::mean(const Mean& mean) {
  const int id = open_round(mean.channel, mean.step);
  Round& round = rounds_[static_cast<std::size_t>(id)];
  Posting& posting = *round.mine;
  round.averages = true;
  round.mean = mean;
  round.last_came_s = 0;
  posting.message = {mean.buffer, {}, {}};
  posting.scalars.assign(mean.scalars.begin(), mean.scalars.end());
  posting.weight = mean.weight;
  posting.posted_s = now();
  traffic_.count(mean);
  averaging(mean, posting);
  mailboxes_.announce(rank_, posting.step, mean.step);
  return {this, id};
}

std::span<const Message> MailboxEngine::wait(int id) {
  attend();
  Round& round = rounds_[static_cast<std::size_t>(id)];
  round.postings.clear();
  round.messages.clear();
  if (round.averages) {
    reduce(round);
  } else {
    for (const int peer : round.from) {
      await(peer, round, Event::posted);
      round.postings.push_back(&mailboxes_.posting(peer, round.channel, round.step));
      round.messages.push_back(round.postings.back()->message_for(rank_));
    }
  }
  received(round);
  return round.messages;
}

void MailboxEngine::release(int id) {
  Round& round = rounds_[static_cast<std::size_t>(id)];
  for (std::size_t k = 0; k < round.from.size(); ++k) mailboxes_.release(round.from[k], *round.postings[k]);
}

void MailboxEngine::wait_sent(int id) {
  attend();
  Round& round = rounds_[static_cast<std::size_t>(id)];
  if (!round.averages) await(rank_, round, Event::released);
  round.used = false;
}

}  // namespace tacit
