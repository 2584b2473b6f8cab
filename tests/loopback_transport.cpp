#include "loopback_transport.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <cstring>
#include <exception>
#include <latch>
#include <thread>

namespace tacit::test {
namespace {

constexpr std::size_t max_in_flight = 2;           // chunks in flight per stream
constexpr std::uint64_t reshuffle_interval = 300;  // moves per priority order; long skews find the most bugs

}  // namespace

std::size_t LoopbackTransport::chunk_size() const {
  return hub_.chunk_size();
}

void LoopbackTransport::attach(TransportObserver* observer) {
  const std::lock_guard lock(hub_.mutex_);
  hub_.observers_[static_cast<std::size_t>(rank_)] = observer;
  if (observer == nullptr) hub_.detach(rank_);
}

void LoopbackTransport::send(const SendOp& op) {
  const std::lock_guard lock(hub_.mutex_);
  std::size_t first = op.first;
  do {
    SendOp part = op;
    part.first = first;
    part.last = std::min(op.last, first + hub_.chunk_size());
    const std::size_t stream = hub_.streams_ > 0 ? first / hub_.chunk_size() % hub_.streams_ : hub_.sent_++;
    hub_.active_streams_[{rank_, op.peer, stream}].waiting.push_back(
        {part, {op.scalars.begin(), op.scalars.end()}, {}});
    first = part.last;
  } while (first < op.last);
  hub_.deliver();
}

void LoopbackTransport::receive(const ReceiveOp& op) {
  const std::lock_guard lock(hub_.mutex_);
  const auto& [channel, phase, step] = op.tag;
  hub_.posted_receives_[{rank_, op.peer, channel, phase, step}] = op;
  hub_.deliver();
}

bool LoopbackTransport::wait(const std::atomic<int>& pending, double seconds) {
  std::unique_lock lock(hub_.mutex_);
  const auto done = [&] { return pending.load() == 0; };
  const auto passed = [&] { return done() || (hub_.streams_ > 0 && hub_.advance()); };
  hub_.changed_.wait_for(lock, std::chrono::duration<double>(seconds), passed);
  return done();
}

double LoopbackTransport::peer_bytes_transferred() const {
  const std::lock_guard lock(hub_.mutex_);
  return static_cast<double>(hub_.moves_);
}

LoopbackHub::LoopbackHub(int nodes, std::size_t chunk_size, std::uint64_t seed, std::size_t streams)
    : chunk_size_(chunk_size), streams_(streams), key_(seed), observers_(static_cast<std::size_t>(nodes)) {
  for (int rank = 0; rank < nodes; ++rank)
    transports_.push_back(std::make_unique<LoopbackTransport>(*this, rank));
}

void LoopbackHub::deliver() {
  if (streams_ > 0) return changed_.notify_all();
  if (delivering_) return;  // reentrant call from an observer; the outer call continues
  delivering_ = true;
  while (advance()) {
  }
  delivering_ = false;
}

bool LoopbackHub::advance() {
  const std::lock_guard lock(mutex_);
  std::vector<std::pair<StreamId, bool>> candidates;  // true: send, false: receive
  for (const auto& [id, stream] : active_streams_) {
    if (std::get<0>(id) == partitioned_) continue;
    if (!stream.waiting.empty() && stream.in_flight.size() < max_in_flight) candidates.emplace_back(id, true);
    if (find_receive(id, stream) != nullptr) candidates.emplace_back(id, false);
  }
  if (candidates.empty()) return false;
  const Key now = key_.at(++moves_ / reshuffle_interval);
  const auto priority = [&](const std::pair<StreamId, bool>& entry) {
    const auto [from, to, stream] = entry.first;
    const auto pair = static_cast<std::uint64_t>(from) * transports_.size() + static_cast<std::uint64_t>(to);
    return now.at(pair).at(2 * stream + (entry.second ? 1 : 0)).bits();
  };
  const auto [id, is_send] = *std::ranges::max_element(candidates, {}, priority);
  is_send ? send_chunk(id) : deliver_chunk(id);
  changed_.notify_all();
  return true;
}

const ReceiveOp* LoopbackHub::find_receive(const StreamId& id, const Stream& stream) const {
  if (stream.in_flight.empty()) return nullptr;
  const auto& [channel, phase, step] = stream.in_flight.front().op.tag;
  const auto found = posted_receives_.find({std::get<1>(id), std::get<0>(id), channel, phase, step});
  return found == posted_receives_.end() ? nullptr : &found->second;
}

void LoopbackHub::send_chunk(const StreamId& id) {
  Stream& stream = active_streams_[id];
  Chunk& chunk_size = stream.in_flight.emplace_back(std::move(stream.waiting.front()));
  stream.waiting.pop_front();
  const SendOp op = chunk_size.op;
  const auto bytes = op.payload.subspan(op.first, op.last - op.first);
  chunk_size.bytes.assign(bytes.begin(), bytes.end());
  TransportObserver* observer = observers_[static_cast<std::size_t>(std::get<0>(id))];
  if (observer != nullptr) observer->on_sent(op.peer, op.tag, op.first, op.last);
}

void LoopbackHub::deliver_chunk(const StreamId& id) {
  Stream& stream = active_streams_[id];
  const ReceiveOp into = *find_receive(id, stream);
  const Chunk chunk_size = std::move(stream.in_flight.front());
  stream.in_flight.pop_front();
  if (stream.in_flight.empty() && stream.waiting.empty()) active_streams_.erase(id);
  const auto& [op, scalars, bytes] = chunk_size;
  const std::size_t total = op.payload.size();
  ASSERT_TRUE(into.exact ? total == into.payload.size() : total <= into.payload.size());
  if (!bytes.empty()) std::memcpy(into.payload.data() + op.first, bytes.data(), bytes.size());
  if (op.first == 0) {
    ASSERT_EQ(scalars.size(), into.scalars.size());
    std::copy(scalars.begin(), scalars.end(), into.scalars.begin());
  }
  TransportObserver* observer = observers_[static_cast<std::size_t>(std::get<1>(id))];
  if (observer != nullptr) observer->on_received(std::get<0>(id), op.tag, {op.first, op.last, total});
  // Steps increase, so stale entries in `posted_receives_` are never matched again.
}

// Drops all references to the buffers of `rank`.
void LoopbackHub::detach(int rank) {
  for (auto& [id, stream] : active_streams_) {
    if (std::get<0>(id) == rank) stream.waiting.clear();
  }
  std::erase_if(posted_receives_, [&](const auto& entry) { return std::get<0>(entry.first) == rank; });
}

void LoopbackBackend::run(const NodeFactory& make) {
  std::exception_ptr first;
  std::mutex mutex;
  const auto begin = std::chrono::steady_clock::now();
  errors.assign(static_cast<std::size_t>(nodes_), "");
  std::latch ended(nodes_);
  std::vector<std::jthread> threads;
  for (int rank = 0; rank < nodes_; ++rank) {
    threads.emplace_back([&, rank] {
      try {
        std::unique_ptr<NodeProgram> program;  // outlives the engine's transfers
        ProcessEngine engine(hub_.transport(rank), {rank, nodes_, timeout_s, begin});
        program = make(engine);
        while (program->advance()) {
        }
        ended.arrive_and_wait();
      } catch (const std::exception& error) {
        const std::lock_guard lock(mutex);
        errors[static_cast<std::size_t>(rank)] = error.what();
        if (!first) first = std::current_exception();
        ended.count_down();
      }
    });
  }
  threads.clear();
  if (first) std::rethrow_exception(first);
}

}  // namespace tacit::test
