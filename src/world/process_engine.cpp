#include "world/process_engine.h"

#include <cassert>
#include <optional>

#include "base/error.h"

namespace tacit {
namespace {

using Clock = std::chrono::steady_clock;

Channel channel_of(int id) {
  return static_cast<Channel>(id / 2);
}

// The transport of a single-node backend.
class NoWire final : public Wire {
 public:
  std::size_t piece() const override { return std::size_t{1} << 20; }
  void attach(Listener* /*listener*/) override {}
  void send(const Sending& /*sending*/) override {}
  void receive(const Receiving& /*receiving*/) override {}
  bool wait(const std::atomic<int>& pending, double /*seconds*/) override { return pending == 0; }
  void publish(const Status& /*status*/) override {}
  std::string others() const override { return ""; }
  double moved_elsewhere() const override { return 0; }
  const Member& member(int /*rank*/) const override { return member_; }

 private:
  Member member_;
};

class Alone final : public ProcessWorld {
 public:
  int nodes() const override { return 1; }
  Engine& open_engine() override { return engine_.emplace(wire_, Seat{0, 1, 1, Clock::now()}); }
  void close_engine() override { engine_.reset(); }

 private:
  void fail_engine(std::unique_ptr<NodeProgram> /*program*/, const std::exception& /*error*/) override {
    engine_.reset();
  }

  NoWire wire_;
  std::optional<ProcessEngine> engine_;
};

}  // namespace

std::unique_ptr<World> make_alone() {
  return std::make_unique<Alone>();
}

ProcessEngine::ProcessEngine(Wire& wire, const Seat& seat)
    : wire_(wire), seat_(seat), arena_(host_ops(), 1), inboxes_(host_ops()) {
  for (auto& round : rounds_) round = std::make_unique<Round>(wire, inboxes_, seat.rank);
  wire_.attach(this);
}

double ProcessEngine::now() const {
  return std::chrono::duration<double>(Clock::now() - seat_.begin).count();
}

Request ProcessEngine::exchange(const Exchange& exchange) {
  traffic_.count(exchange);
  const int id = ids_.next(exchange.channel);
  open(id, exchange);
  return {this, id};
}

Request ProcessEngine::mean(const Mean& mean) {
  traffic_.count(mean);
  const int id = ids_.next(mean.channel);
  open(id, mean);
  return {this, id};
}

void ProcessEngine::open(int id, const Exchange& exchange) {
  Round& mine = round(id);
  mine.averages = false;
  mine.step = exchange.step;
  mine.exchange.open(exchange);
}

void ProcessEngine::open(int id, const Mean& mean) {
  Round& mine = round(id);
  mine.averages = true;
  mine.step = mean.step;
  mine.mean.open(mean, now());
}

std::span<const Message> ProcessEngine::wait(int id) {
  Round& mine = round(id);
  if (mine.averages) {
    await(id, mine.mean.coming());
    mine.last_came_s = mine.mean.close();
    return {};
  }
  await(id, mine.exchange.coming());
  return mine.exchange.messages();
}

bool ProcessEngine::over(int id) const {
  const Round& mine = round(id);
  return (mine.averages ? mine.mean.coming() : mine.exchange.coming()) == 0;
}

void ProcessEngine::release(int id) {
  round(id).exchange.release();
}

void ProcessEngine::wait_sent(int id) {
  if (!round(id).averages) await(id, round(id).exchange.leaving());
}

void ProcessEngine::await(int id, const std::atomic<int>& pending) {
  if (pending == 0) return;
  const double begin = now();
  wire_.publish(status_ = waiting(id, begin));
  const auto wait = [&](double seconds) {
    return wait_and_poll(seconds, seat_.poll, [&](double slice_s) { return wire_.wait(pending, slice_s); });
  };
  // Count progress anywhere: the awaited data may be queued behind another round, or its sender may be
  // waiting for other ranks.
  const auto moved = [&] {
    wire_.publish(status_ = waiting(id, begin));
    return status_.moved + wire_.moved_elsewhere();
  };
  const bool over = wait_while_moving(wait, moved, seat_.timeout_s);
  traffic_.waited_s += now() - begin;
  if (!over) give_up(id, begin);
}

Status ProcessEngine::waiting(int id, double since) const {
  const Round& mine = round(id);
  const Arrivals arrivals = mine.averages ? mine.mean.arrivals() : mine.exchange.arrivals();
  Status status = status_;
  status.since = since;
  status.now = now();
  status.doing = Doing::waiting;
  status.channel = channel_of(id);
  status.step = mine.step;
  status.phase = arrivals.phase;
  status.peer = arrivals.missing;
  status.bytes = arrivals.bytes;
  status.expected = arrivals.expected;
  status.moved = static_cast<double>(moved_);
  return status;
}

void ProcessEngine::give_up(int id, double since) const {
  const Status status = waiting(id, since);
  const std::string whom = status.peer < 0 ? "the other ranks to receive its message"
                                           : describe(wire_.number(status.peer), wire_.member(status.peer));
  fail<ErrorKind::timeout>(
      "{}: timed out after {:.0f} s at step {} waiting for {} ({}, phase {}, {:.0f} of {:.0f} bytes received, none for {:.3g} s); the peer is stuck or very slow (see `timeout_s`). Last known status of the other ranks:\n{}",
      describe(wire_.number(seat_.rank), wire_.member(seat_.rank)), status.now - since, status.step, whom,
      name_of(status.channel), status.phase, status.bytes, status.expected, seat_.timeout_s, wire_.others());
}

void ProcessEngine::computing() {
  ++place_;
  if (wire_.regroups()) throw Regroup();
  status_.doing = Doing::computing;
  status_.since = status_.now = now();
  ++status_.step;
  status_.peer = -1;
  wire_.publish(status_);
}

void ProcessEngine::computed(long step) {
  status_.step = step;
}

ProcessEngine::Round& ProcessEngine::round_of(const Tag& tag) const {
  const int first = 2 * static_cast<int>(tag.channel);
  Round& even = round(first);
  return even.step == tag.step ? even : round(first + 1);
}

void ProcessEngine::came(int peer, const Tag& tag, const Landed& bytes) {
  Round& mine = round_of(tag);
  assert(mine.step == tag.step);
  moved_ += bytes.last - bytes.first;
  if (mine.averages) {
    mine.mean.came(peer, tag, bytes.first, bytes.last);
  } else {
    mine.exchange.came(peer, bytes);
  }
}

void ProcessEngine::left(int peer, const Tag& tag, std::size_t first, std::size_t last) {
  Round& mine = round_of(tag);
  moved_ += last - first;
  if (mine.averages) {
    mine.mean.left(peer, tag, first, last);
  } else {
    mine.exchange.left(first, last);
  }
}

}  // namespace tacit
