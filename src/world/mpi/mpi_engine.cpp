#include "world/mpi/mpi_engine.h"

#include <algorithm>
#include <cassert>
#include <cstdint>
#include <iterator>

#include "base/error.h"

namespace tacit::mpi {
namespace {

// Spins this many times before reading the clock.
constexpr int few_looks = 16;
// Maximum total number of elements for which every member reads all buffers.
constexpr std::size_t few_numbers = 8192;

// A short buffer is copied into the member's slot, and each member computes the full average. For a longer
// one, each member averages its slice and writes it into all buffers.
bool is_short(const Mean& mean) {
  return mean.buffer.size <= Posted::most_numbers &&
         mean.buffer.size * static_cast<std::size_t>(mean.group.count) <= few_numbers;
}

// Returns the start of a member's slice, aligned to a cache line.
std::size_t slice(const Mean& mean, int place) {
  constexpr std::size_t line = 16;
  if (place == mean.group.count) return mean.buffer.size;
  return mean.buffer.size * static_cast<std::size_t>(place) / static_cast<std::size_t>(mean.group.count) /
         line * line;
}

void post(Posted& mine, long step, const Place& buffer, std::span<const double> scalars) {
  mine.buffer = buffer;
  mine.scalars = scalars.size();
  std::ranges::copy(scalars, mine.scalar.begin());
  mine.round.store(step + 1, std::memory_order_release);
}

}  // namespace

MpiEngine::MpiEngine(Job& job, const Seat& seat)
    : ProcessEngine(job.wire(), seat),
      job_(job),
      processes_(job.processes()),
      posted_(job.allocate_shared(RoundIds::count * sizeof(Posted))) {}

std::span<std::byte> MpiEngine::memory(std::size_t bytes) {
  windows_.push_back(job_.allocate_shared(bytes));
  return {windows_.back()->segment(rank()), bytes};
}

Posted& MpiEngine::posted(int rank, int id) const {
  return reinterpret_cast<Posted*>(posted_->segment(rank))[id];
}

std::optional<Place> MpiEngine::find(Buffer buffer) const {
  if (buffer.size == 0) return Place{};
  for (std::size_t k = 0; k < windows_.size(); ++k) {
    const auto begin = reinterpret_cast<std::uintptr_t>(windows_[k]->segment(rank()));
    const std::size_t offset =
        reinterpret_cast<std::uintptr_t>(buffer.at) - begin;  // wraps around if the buffer precedes the window
    if (offset < windows_[k]->bytes()) return Place{k, offset, buffer.size};
  }
  return std::nullopt;
}

Buffer MpiEngine::buffer_of(int rank, const Posted& posted) const {
  if (posted.buffer.size == 0) return {};
  std::byte* const memory = windows_[posted.buffer.window]->segment(rank) + posted.buffer.offset;
  return {reinterpret_cast<float*>(memory), posted.buffer.size};
}

MpiEngine::Local& MpiEngine::begin(int id, Kind kind, Channel channel, long step) {
  Local& round = locals_[static_cast<std::size_t>(id)];
  round.kind = kind;
  round.channel = channel;
  round.step = step;
  round.heard.clear();
  return round;
}

// All messages of an exchange have the same form, so both ends choose the same path.
Request MpiEngine::exchange(const Exchange& exchange) {
  const Message& message = exchange.message;
  const auto buffer = find(message.buffer);
  const bool encoded = message.buffer.size == 0 && (!message.bytes.empty() || exchange.most_bytes > 0);
  const bool is_shared = buffer && !encoded && message.scalars.size() <= Posted::most_scalars;
  traffic_.count(exchange);
  const int id = ids_.next(exchange.channel);
  Local& round = begin(id, Kind::exchange, exchange.channel, exchange.step);
  round.from.assign(exchange.from.begin(), exchange.from.end());
  const auto choose_away = [&](std::span<const int> peers, std::vector<int>& away) {
    away.clear();
    std::ranges::copy_if(peers, std::back_inserter(away),
                         [&](int peer) { return !is_shared || !processes_.beside(peer); });
  };
  choose_away(exchange.to, round.to_away);
  choose_away(exchange.from, round.from_away);
  if (is_shared) {
    Posted& mine = posted(rank(), id);
    assert(mine.readers == 0 && "the slot is still being read");
    mine.readers = static_cast<int>(exchange.to.size() - round.to_away.size());
    post(mine, exchange.step, *buffer, message.scalars);
  }
  Exchange rest = exchange;
  rest.to = round.to_away;
  rest.from = round.from_away;
  open(id, rest);
  return {this, id};
}

std::span<const Message> MpiEngine::collect(int id) {
  Local& round = locals_[static_cast<std::size_t>(id)];
  const std::span<const Message> away = ProcessEngine::wait(id);
  round.messages.clear();
  auto next = away.begin();
  for (const int peer : round.from) {
    if (next != away.end() && round.from_away[static_cast<std::size_t>(next - away.begin())] == peer) {
      round.messages.push_back(*next++);
      continue;
    }
    Posted& theirs = await_posted(round, peer);
    round.heard.push_back(&theirs);
    round.messages.push_back({buffer_of(peer, theirs), {}, {theirs.scalar.data(), theirs.scalars}});
  }
  return round.messages;
}

// Depends only on values that all members share, so they all agree.
bool MpiEngine::in_place(const Mean& mean, bool is_shared) const {
  if (mean.scalars.size() > Posted::most_scalars || !(is_shared || is_short(mean))) return false;
  for (int k = 0; k < mean.group.count; ++k) {
    if (!processes_.beside(mean.group.member(k))) return false;
  }
  return true;
}

Request MpiEngine::mean(const Mean& mean) {
  const auto buffer = find(mean.buffer);
  const bool here = in_place(mean, buffer.has_value());
  traffic_.count(mean);
  const int id = ids_.next(mean.channel);
  Local& round = begin(id, here ? Kind::mean_in_place : Kind::mean, mean.channel, mean.step);
  if (!here) {
    open(id, mean);
    return {this, id};
  }
  round.mean = mean;
  Posted& mine = posted(rank(), id);
  mine.weight = mean.weight;
  mine.posted_s = now();
  if (is_short(mean)) std::copy_n(mean.buffer.at, mean.buffer.size, mine.numbers.begin());
  post(mine, mean.step, buffer.value_or(Place{0, 0, mean.buffer.size}), mean.scalars);
  return {this, id};
}

std::span<const Message> MpiEngine::wait(int id) {
  Local& round = locals_[static_cast<std::size_t>(id)];
  if (round.kind == Kind::exchange) return collect(id);
  if (round.kind == Kind::mean) return ProcessEngine::wait(id);
  gather(round);
  average(round, posted(rank(), id));
  return {};
}

void MpiEngine::gather(Local& round) {
  const Mean& mean = round.mean;
  round.last_came_s = 0;
  for (int k = 0; k < mean.group.count; ++k) {
    Posted& theirs = await_posted(round, mean.group.member(k));
    if (theirs.buffer.size != mean.buffer.size || theirs.scalars != mean.scalars.size()) {
      fail("mpi: size mismatch: rank {} reduces {} elements and {} scalars at step {} ({}), but rank {} reduces {} and {}",
           mean.group.member(k), theirs.buffer.size, theirs.scalars, mean.step, name_of(mean.channel), rank(),
           mean.buffer.size, mean.scalars.size());
    }
    round.heard.push_back(&theirs);
    round.last_came_s = std::max(round.last_came_s, theirs.posted_s);
  }
  std::ranges::fill(mean.scalars, 0.0);
  for (const Posted* theirs : round.heard) {
    for (std::size_t r = 0; r < mean.scalars.size(); ++r) mean.scalars[r] += theirs->scalar[r];
  }
}

void MpiEngine::average(Local& round, Posted& mine) {
  const Mean& mean = round.mean;
  const bool whole = is_short(mean);
  const int place = (rank() - mean.group.first) / mean.group.stride;
  const std::size_t first = whole ? 0 : slice(mean, place);
  const std::size_t size = whole ? mean.buffer.size : slice(mean, place + 1) - first;
  average_.clear();
  for (int k = 0; k < mean.group.count; ++k) {
    Posted& theirs = *round.heard[static_cast<std::size_t>(k)];
    average_.add(whole ? Buffer{theirs.numbers.data(), size}
                       : buffer_of(mean.group.member(k), theirs).part(first, size),
                 theirs.weight);
  }
  if (size > 0)
    average_.write(host_ops(), whole ? std::span(&mean.buffer, 1) : average_.added(), mean.number);
  if (whole) return;
  mine.averaged.store(mean.step + 1, std::memory_order_release);
  for (int k = 0; k < mean.group.count; ++k) {
    const Posted& theirs = *round.heard[static_cast<std::size_t>(k)];
    await(round, mean.group.member(k), 1,
          [&] { return theirs.averaged.load(std::memory_order_acquire) == mean.step + 1; });
  }
}

double MpiEngine::last_came_s(int id) const {
  const Local& round = locals_[static_cast<std::size_t>(id)];
  return round.kind == Kind::mean ? ProcessEngine::last_came_s(id) : round.last_came_s;
}

void MpiEngine::release(int id) {
  Local& round = locals_[static_cast<std::size_t>(id)];
  if (round.kind != Kind::exchange) return;
  for (Posted* theirs : round.heard) theirs->readers.fetch_sub(1, std::memory_order_release);
  round.heard.clear();
  ProcessEngine::release(id);
}

void MpiEngine::wait_sent(int id) {
  const Local& round = locals_[static_cast<std::size_t>(id)];
  if (round.kind != Kind::exchange) return;
  const Posted& mine = posted(rank(), id);
  await(round, -1, 1, [&] { return mine.readers.load(std::memory_order_acquire) == 0; });
  ProcessEngine::wait_sent(id);
}

template <class Over>
void MpiEngine::await(const Local& round, int peer, int phase, const Over& over) {
  for (int k = 0; k < few_looks; ++k) {
    if (over()) return;
    pause();
  }
  await_long(round, peer, phase, std::cref(over));
}

Posted& MpiEngine::await_posted(const Local& round, int peer) {
  // Check both slots of the channel.
  Posted* const first = &posted(peer, 2 * static_cast<int>(round.channel));
  Posted* found = nullptr;
  await(round, peer, 0, [&] {
    found = std::find_if(first, first + 2, [&](const Posted& one) {
      return one.round.load(std::memory_order_acquire) == round.step + 1;
    });
    return found != first + 2;
  });
  return *found;
}

void MpiEngine::await_long(const Local& round, int peer, int phase, const std::function<bool()>& over) {
  MpiWire& wire = job_.wire();
  const double begin_s = now();
  bool came = wire.wait(over, 0);
  if (!came) {  // the wait is long enough to publish
    Status status;
    status.doing = Doing::waiting;
    status.since = status.now = begin_s;
    status.channel = round.channel;
    status.phase = phase;
    status.peer = peer;
    status.step = round.step;
    wire.publish(status);
    came = wire.wait_while_moving(over, seat_.timeout_s);
  }
  const double waited_s = now() - begin_s;
  traffic_.waited_s += waited_s;
  if (came) return;
  fail<ErrorKind::timeout>(
      "{}: timed out after {:.0f} s at step {} waiting for {} ({}, phase {}); the peer is stuck or very slow (see `timeout_s`). Last known status of the other ranks:\n{}",
      processes_.name(), waited_s, round.step, peer < 0 ? "the other ranks" : processes_.name(peer),
      name_of(round.channel), phase, wire.others());
}

}  // namespace tacit::mpi
