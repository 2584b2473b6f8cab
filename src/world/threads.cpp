// The threads backend: one thread per node, with shared memory and real time.
#include <chrono>
#include <exception>
#include <optional>
#include <system_error>
#include <thread>

#include "base/error.h"
#include "world/attendance.h"
#include "world/mailboxes.h"

namespace tacit::world {
namespace {

using Clock = std::chrono::steady_clock;

double seconds_since(Clock::time_point begin) {
  return std::chrono::duration<double>(Clock::now() - begin).count();
}

class ThreadEngine final : public MailboxEngine {
 public:
  ThreadEngine(Mailboxes& mailboxes, int rank, Attendance& attendance, double timeout_s,
               Clock::time_point begin)
      : MailboxEngine(mailboxes, rank), attendance_(attendance), timeout_s_(timeout_s), begin_(begin) {}

  std::span<std::byte> scratch(std::size_t bytes) override { return memory(bytes); }
  std::span<std::byte> workspace(std::size_t bytes) override { return memory(bytes); }
  bool may_regroup() const override { return attendance_.may_change(); }
  void computing() override {
    ++place_;
    attendance_.begin_step(rank_);
    attend();
  }
  void computed(long /*step*/) override {}
  double now() const override { return seconds_since(begin_); }

 private:
  void attend() override {
    if (attendance_.ends(rank_)) throw Regroup();
  }

  void await(int peer, const Round& round, Event event) override {
    const auto begin = Clock::now();
    if (!mailboxes_.wait({peer, round.channel, round.step, event}, timeout_s_)) {
      fail(
          "node {}: timed out after {:.0f} s at step {} waiting for node {} ({}, {}); the peer is stuck or very slow (see `timeout_s`)",
          rank_, timeout_s_, round.step, peer, name_of(round.channel),
          event == Event::released ? "to finish reading" : "to send");
    }
    traffic_.waited_s += seconds_since(begin);
  }

  // Reduce-scatter and all-gather in one pass: each member averages its slice and writes it into every
  // buffer.
  void reduce(Round& round) override {
    const Group& group = round.mean.group;
    for (int k = 0; k < group.count; ++k) await(group.member(k), round, Event::posted);
    mailboxes_.average(round.mean, (rank_ - group.first) / group.stride, group.count, average_);
    mailboxes_.announce(rank_, round.mine->reduced, round.step);
    for (int k = 0; k < group.count; ++k) await(group.member(k), round, Event::reduced);
    round.last_came_s = mailboxes_.sum_scalars(round.mean, round.mean.scalars);
  }

  Attendance& attendance_;
  double timeout_s_;
  Clock::time_point begin_;
  Average average_;
};

// The engine and program of one node.
struct Seated {
  std::optional<ThreadEngine> engine;
  std::unique_ptr<NodeProgram> program;
};

class Threads final : public LocalWorld {
 public:
  Threads(int nodes, const Churn& churn, double timeout_s)
      : LocalWorld(nodes, churn), timeout_s_(timeout_s) {}

 private:
  void play(const NodeFactory& make, Attendance& attendance) override {
    Mailboxes mailboxes(nodes(), host_ops(), true);
    const auto begin = Clock::now();
    std::exception_ptr first;
    std::mutex mutex;
    // Keeps the first failure. mailboxes.fail() wakes the nodes that are waiting for the failed one.
    const auto failed = [&](int rank, const char* what) {
      {
        const std::lock_guard lock(mutex);
        if (!first) first = std::current_exception();
      }
      mailboxes.fail(std::make_exception_ptr(Error(fmt::format("node {} failed: {}", rank, what))));
    };
    // Destroyed only after all threads have ended, since peers may still read a failed node's buffers.
    std::vector<Seated> seats(static_cast<std::size_t>(nodes()));
    std::vector<std::jthread> threads;
    for (int rank = 0; rank < nodes(); ++rank) {
      try {
        threads.emplace_back([&, rank] {
          try {
            Seated& seat = seats[static_cast<std::size_t>(rank)];
            seat.program = make(seat.engine.emplace(mailboxes, rank, attendance, timeout_s_, begin));
            while (seat.program->advance()) {
            }
          } catch (const Regroup&) {  // the other nodes throw it at their next blocking wait
            mailboxes.fail(std::current_exception());
          } catch (const std::exception& error) {
            failed(rank, error.what());
          }
        });
      } catch (const std::system_error&) {
        failed(rank, "cannot start its thread");
        break;
      }
    }
    threads.clear();
    if (first) std::rethrow_exception(first);
    attendance.settle();
    for (int rank = 0; attendance.changed() && rank < nodes(); ++rank) {
      if (attendance.stays(rank)) seats[static_cast<std::size_t>(rank)].program->leave();
    }
  }

  const double timeout_s_;
};

}  // namespace

std::unique_ptr<World> make_threads(Args& args) {
  const auto nodes = static_cast<int>(args.whole("nodes", 4, "Number of nodes, one thread each", between(1, 4096)));
  const double timeout_s = args.number("timeout_s", 300, "Seconds to wait for another node", above(0));
  Churn churn = churn_of(args, nodes);
  churn.key = Key(static_cast<std::uint64_t>(args.whole("seed", 0, "Random seed for failures and rejoins", at_least(0))));
  return std::make_unique<Threads>(nodes, churn, timeout_s);
}

}  // namespace tacit::world
