#include "loop_wire.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <cstring>
#include <exception>
#include <latch>
#include <thread>

namespace tacit::test {
namespace {

constexpr std::size_t room = 2;        // pieces of a stream that may be under way
constexpr std::uint64_t season = 300;  // moves in which the same come first: great differences find most

}  // namespace

std::size_t LoopWire::piece() const {
  return hub_.piece();
}

void LoopWire::attach(Listener* listener) {
  const std::lock_guard lock(hub_.mutex_);
  hub_.listeners_[static_cast<std::size_t>(rank_)] = listener;
  if (listener == nullptr) hub_.forget(rank_);
}

void LoopWire::send(const Sending& sending) {
  const std::lock_guard lock(hub_.mutex_);
  std::size_t first = sending.first;
  do {
    Sending part = sending;
    part.first = first;
    part.last = std::min(sending.last, first + hub_.piece());
    const std::size_t stream = hub_.streams_ > 0 ? first / hub_.piece() % hub_.streams_ : hub_.sent_++;
    hub_.ways_[{rank_, sending.peer, stream}].waiting.push_back(
        {part, {sending.head.begin(), sending.head.end()}, {}});
    first = part.last;
  } while (first < sending.last);
  hub_.deliver();
}

void LoopWire::receive(const Receiving& receiving) {
  const std::lock_guard lock(hub_.mutex_);
  const auto& [channel, phase, step] = receiving.tag;
  hub_.awaited_[{rank_, receiving.peer, channel, phase, step}] = receiving;
  hub_.deliver();
}

bool LoopWire::wait(const std::atomic<int>& pending, double seconds) {
  std::unique_lock lock(hub_.mutex_);
  const auto over = [&] { return pending.load() == 0; };
  const auto passed = [&] { return over() || (hub_.streams_ > 0 && hub_.move()); };
  hub_.changed_.wait_for(lock, std::chrono::duration<double>(seconds), passed);
  return over();
}

double LoopWire::moved_elsewhere() const {
  const std::lock_guard lock(hub_.mutex_);
  return static_cast<double>(hub_.moves_);
}

LoopHub::LoopHub(int nodes, std::size_t piece, std::uint64_t seed, std::size_t streams)
    : piece_(piece), streams_(streams), key_(seed), listeners_(static_cast<std::size_t>(nodes)) {
  for (int rank = 0; rank < nodes; ++rank) wires_.push_back(std::make_unique<LoopWire>(*this, rank));
}

void LoopHub::deliver() {
  if (streams_ > 0) return changed_.notify_all();
  if (delivering_) return;  // a listener has sent or received: the outermost call goes on
  delivering_ = true;
  while (move()) {
  }
  delivering_ = false;
}

bool LoopHub::move() {
  const std::lock_guard lock(mutex_);
  std::vector<std::pair<Way, bool>> able;  // to leave, or else to arrive
  for (const auto& [way, stream] : ways_) {
    if (std::get<0>(way) == silent_) continue;
    if (!stream.waiting.empty() && stream.under_way.size() < room) able.emplace_back(way, true);
    if (awaited(way, stream) != nullptr) able.emplace_back(way, false);
  }
  if (able.empty()) return false;
  const Key now = key_.at(++moves_ / season);
  const auto favour = [&](const std::pair<Way, bool>& one) {
    const auto [from, to, stream] = one.first;
    const auto pair = static_cast<std::uint64_t>(from) * wires_.size() + static_cast<std::uint64_t>(to);
    return now.at(pair).at(2 * stream + (one.second ? 1 : 0)).bits();
  };
  const auto [way, leaves] = *std::ranges::max_element(able, {}, favour);
  leaves ? leave(way) : arrive(way);
  changed_.notify_all();
  return true;
}

const Receiving* LoopHub::awaited(const Way& way, const Stream& stream) const {
  if (stream.under_way.empty()) return nullptr;
  const auto& [channel, phase, step] = stream.under_way.front().what.tag;
  const auto found = awaited_.find({std::get<1>(way), std::get<0>(way), channel, phase, step});
  return found == awaited_.end() ? nullptr : &found->second;
}

void LoopHub::leave(const Way& way) {
  Stream& stream = ways_[way];
  Piece& piece = stream.under_way.emplace_back(std::move(stream.waiting.front()));
  stream.waiting.pop_front();
  const Sending what = piece.what;
  const auto bytes = what.body.subspan(what.first, what.last - what.first);
  piece.bytes.assign(bytes.begin(), bytes.end());
  Listener* listener = listeners_[static_cast<std::size_t>(std::get<0>(way))];
  if (listener != nullptr) listener->left(what.peer, what.tag, what.first, what.last);
}

void LoopHub::arrive(const Way& way) {
  Stream& stream = ways_[way];
  const Receiving into = *awaited(way, stream);
  const Piece piece = std::move(stream.under_way.front());
  stream.under_way.pop_front();
  if (stream.under_way.empty() && stream.waiting.empty()) ways_.erase(way);
  const auto& [what, head, bytes] = piece;
  const std::size_t total = what.body.size();
  ASSERT_TRUE(into.exact ? total == into.body.size() : total <= into.body.size());
  if (!bytes.empty()) std::memcpy(into.body.data() + what.first, bytes.data(), bytes.size());
  if (what.first == 0) {
    ASSERT_EQ(head.size(), into.head.size());
    std::copy(head.begin(), head.end(), into.head.begin());
  }
  Listener* listener = listeners_[static_cast<std::size_t>(std::get<1>(way))];
  if (listener != nullptr) listener->came(std::get<0>(way), what.tag, {what.first, what.last, total});
  // Names grow: what is left of older ones is never looked for again.
}

// Looks no longer at what this rank has lent.
void LoopHub::forget(int rank) {
  for (auto& [way, stream] : ways_) {
    if (std::get<0>(way) == rank) stream.waiting.clear();
  }
  std::erase_if(awaited_, [&](const auto& one) { return std::get<0>(one.first) == rank; });
}

void LoopWorld::run(const NodeFactory& make) {
  std::exception_ptr first;
  std::mutex mutex;
  const auto begin = std::chrono::steady_clock::now();
  said.assign(static_cast<std::size_t>(nodes_), "");
  std::latch ended(nodes_);
  std::vector<std::jthread> threads;
  for (int rank = 0; rank < nodes_; ++rank) {
    threads.emplace_back([&, rank] {
      try {
        std::unique_ptr<NodeProgram> program;  // outlives the engine's transfers
        ProcessEngine engine(hub_.wire(rank), {rank, nodes_, timeout_s, begin});
        program = make(engine);
        while (program->advance()) {
        }
        ended.arrive_and_wait();
      } catch (const std::exception& error) {
        const std::lock_guard lock(mutex);
        said[static_cast<std::size_t>(rank)] = error.what();
        if (!first) first = std::current_exception();
        ended.count_down();
      }
    });
  }
  threads.clear();
  if (first) std::rethrow_exception(first);
}

}  // namespace tacit::test
