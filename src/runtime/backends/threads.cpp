// The threads backend: one thread per node, with shared memory and real time.
#include <chrono>
#include <exception>
#include <optional>
#include <system_error>
#include <thread>

#include "backends/churn.h"
#include "backends/mailboxes.h"
#include "base/error.h"

namespace tacit::backend {
namespace {

using Clock = std::chrono::steady_clock;

double seconds_since(Clock::time_point begin) {
  return std::chrono::duration<double>(Clock::now() - begin).count();
}

class ThreadEngine final : public MailboxEngine {
 public:
  ThreadEngine(Mailboxes& mailboxes, int rank, ChurnSimulator& churn, double timeout_s,
               Clock::time_point begin)
      : MailboxEngine(mailboxes, rank), churn_(churn), timeout_s_(timeout_s), begin_(begin) {}

  std::span<std::byte> scratch(std::size_t bytes) override { return memory(bytes); }
  std::span<std::byte> workspace(std::size_t bytes) override { return memory(bytes); }
  bool is_elastic() const override { return churn_.may_change(); }
  void begin_compute() override {
    ++progress_;
    churn_.begin_step(rank_);
    check_interrupted();
  }
  void end_compute(long /*step*/) override {}
  double now() const override { return seconds_since(begin_); }

 private:
  void check_interrupted() override {
    if (churn_.should_stop(rank_)) throw MembershipChanged();
  }

  void await(int peer, const Round& round, Event event) override {
    const auto begin = Clock::now();
    if (!mailboxes_.wait({peer, round.channel, round.step, event}, timeout_s_)) {
      fail(
          "node {}: timed out after {:.0f} s at step {} waiting for node {} ({}, {}); the peer is stuck or "
          "very slow (see `timeout_s`)",
          rank_, timeout_s_, round.step, peer, name_of(round.channel),
          event == Event::released ? "to finish reading" : "to send");
    }
    traffic_.waited_s += seconds_since(begin);
  }

  // Reduce-scatter and all-gather in one pass: each member averages its slice and writes it into every
  // buffer.
  void reduce(Round& round) override {
    const Group& group = round.reduction.group;
    for (int k = 0; k < group.count; ++k) await(group.member(k), round, Event::posted);
    mailboxes_.average(round.reduction, (rank_ - group.first) / group.stride, group.count, average_);
    mailboxes_.publish(rank_, round.own_slot->reduced, round.step);
    for (int k = 0; k < group.count; ++k) await(group.member(k), round, Event::reduced);
    round.last_arrival_s = mailboxes_.sum_scalars(round.reduction, round.reduction.scalars);
  }

  ChurnSimulator& churn_;
  double timeout_s_;
  Clock::time_point begin_;
  Averager average_;
};

// The engine and program of one node.
struct NodeState {
  std::optional<ThreadEngine> engine;
  std::unique_ptr<NodeProgram> program;
};

class ThreadsBackend final : public LocalBackend {
 public:
  ThreadsBackend(int nodes, const ChurnConfig& churn, double timeout_s)
      : LocalBackend(nodes, churn), timeout_s_(timeout_s) {}

 private:
  void run_generation(const NodeFactory& make, ChurnSimulator& churn) override {
    Mailboxes mailboxes(nodes(), host_ops(), true);
    const auto begin = Clock::now();
    std::exception_ptr first;
    std::mutex mutex;
    // Keeps the first failure. mailboxes.fail() wakes the nodes that are waiting for the failed one.
    const auto on_failure = [&](int rank, const char* message) {
      {
        const std::lock_guard lock(mutex);
        if (!first) first = std::current_exception();
      }
      mailboxes.fail(std::make_exception_ptr(Error(fmt::format("node {} failed: {}", rank, message))));
    };
    // Destroyed only after all threads have ended, since peers may still read a failed node's buffers.
    std::vector<NodeState> states(static_cast<std::size_t>(nodes()));
    std::vector<std::jthread> threads;
    for (int rank = 0; rank < nodes(); ++rank) {
      try {
        threads.emplace_back([&, rank] {
          try {
            NodeState& state = states[static_cast<std::size_t>(rank)];
            state.program = make(state.engine.emplace(mailboxes, rank, churn, timeout_s_, begin));
            while (state.program->advance()) {
            }
          } catch (const MembershipChanged&) {  // the other nodes throw it at their next blocking wait
            mailboxes.fail(std::current_exception());
          } catch (const std::exception& error) {
            on_failure(rank, error.what());
          }
        });
      } catch (const std::system_error&) {
        on_failure(rank, "cannot start its thread");
        break;
      }
    }
    threads.clear();
    if (first) std::rethrow_exception(first);
    churn.end_phase();
    for (int rank = 0; churn.changed() && rank < nodes(); ++rank) {
      if (churn.survives(rank)) states[static_cast<std::size_t>(rank)].program->save_for_resync();
    }
  }

  const double timeout_s_;
};

}  // namespace

std::unique_ptr<Backend> make_threads(Args& args) {
  const auto nodes =
      static_cast<int>(args.integer("nodes", 4, "Number of nodes, one thread each", between(1, 4096)));
  const double timeout_s = args.number("timeout_s", 300, "Seconds to wait for another node", greater_than(0));
  ChurnConfig churn = parse_churn_config(args, nodes);
  churn.key = Key(static_cast<std::uint64_t>(
      args.integer("seed", 0, "Random seed for failures and rejoins", at_least(0))));
  return std::make_unique<ThreadsBackend>(nodes, churn, timeout_s);
}

}  // namespace tacit::backend
