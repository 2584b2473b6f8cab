// The threads backend: one thread per node, with shared memory and real time.
#include <exception>
#include <mutex>
#include <optional>
#include <system_error>
#include <thread>

#include "base/error.h"
#include "base/system.h"
#include "simulator/churn.h"
#include "simulator/mailboxes.h"

namespace tacit::backend {
namespace {

class ThreadEngine final : public MailboxEngine {
 public:
  ThreadEngine(Mailboxes& mailboxes, ChurnSimulator& churn, int rank, double timeout_s, double begin_s)
      : MailboxEngine(mailboxes, churn, rank), timeout_s_(timeout_s), begin_s_(begin_s) {}

  std::span<std::byte> scratch(std::size_t bytes) override { return memory(bytes); }
  void begin_compute() override {
    ++progress_;
    churn_.begin_step(rank_);
    check_interrupted();
  }
  void end_compute(long /*step*/) override {}
  double now() const override { return monotonic_seconds() - begin_s_; }

 private:
  void check_interrupted() override {
    if (churn_.should_stop(rank_)) throw MembershipChanged();
  }

  void await(int peer, const MailboxRound& round, Event event) override {
    const double before_s = now();
    if (!mailboxes_.wait({peer, round.channel, round.step}, event, timeout_s_)) {
      fail(
          "node {}: timed out after {:.0f} s at step {} waiting for node {} ({}, {}); the peer is stuck or "
          "very slow (see `timeout_s`)",
          rank_, timeout_s_, round.step, peer, name_of(round.channel),
          event == Event::released ? "to finish reading" : "to send");
    }
    traffic_.waited_s += now() - before_s;
  }

  // Reduce-scatter and all-gather in one pass: each member averages its slice and writes it into every
  // buffer.
  void reduce(MailboxRound& round) override {
    const Group& group = round.reduction.group;
    for (int k = 0; k < group.count; ++k) await(group.member(k), round, Event::posted);
    mailboxes_.average(round.reduction, (rank_ - group.first) / group.stride, group.count, average_);
    mailboxes_.publish(rank_, round.own_slot->reduced, round.step);
    for (int k = 0; k < group.count; ++k) await(group.member(k), round, Event::reduced);
    round.last_arrival_s = mailboxes_.sum_scalars(round.reduction, round.reduction.scalars);
  }

  double timeout_s_;
  double begin_s_;
  Averager average_;
};

class ThreadsBackend final : public LocalBackend {
 public:
  ThreadsBackend(int nodes, const ChurnConfig& churn, double timeout_s)
      : LocalBackend(nodes, churn), timeout_s_(timeout_s) {}

 private:
  void run_generation(const NodeFactory& make, ChurnSimulator& churn) override {
    Mailboxes mailboxes(nodes(), true);
    const double begin_s = monotonic_seconds();
    std::exception_ptr failure;
    std::once_flag first_failure;
    // Keeps the first failure. mailboxes.fail() wakes the nodes that are waiting for the failed one.
    const auto on_failure = [&](int rank, const char* message) {
      std::call_once(first_failure, [&] { failure = std::current_exception(); });
      mailboxes.fail(std::make_exception_ptr(RuntimeError(fmt::format("node {} failed: {}", rank, message))));
    };
    // Destroyed only after all threads have ended, since peers may still read a failed node's buffers.
    std::vector<std::optional<ThreadEngine>> engines(static_cast<std::size_t>(nodes()));
    std::vector<std::unique_ptr<NodeProgram>> programs(engines.size());
    std::vector<std::jthread> threads;
    for (int rank = 0; rank < nodes(); ++rank) {
      try {
        threads.emplace_back([&, rank] {
          try {
            const auto index = static_cast<std::size_t>(rank);
            programs[index] = make(engines[index].emplace(mailboxes, churn, rank, timeout_s_, begin_s));
            while (programs[index]->advance()) {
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
    if (failure) std::rethrow_exception(failure);
    churn.end_phase();
    churn.save_survivors(programs);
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
