#include "world/sim.h"

#include <algorithm>
#include <atomic>
#include <ctime>
#include <exception>
#include <mutex>
#include <numeric>
#include <thread>

#include "base/error.h"
#include "world/mailboxes.h"

namespace tacit {
namespace {

// A barrier for a few threads that synchronize every few microseconds. It spins briefly before yielding.
class Barrier {
 public:
  explicit Barrier(int threads) : threads_(threads) {}

  // The last thread to arrive runs `completion` before the others are released.
  template <class Settle>
  void meet(const Settle& settle) {
    const long round = round_.load(std::memory_order_acquire);
    if (arrived_.fetch_add(1, std::memory_order_acq_rel) + 1 == threads_) {
      settle();
      arrived_.store(0, std::memory_order_relaxed);
      round_.store(round + 1, std::memory_order_release);
      return;
    }
    for (int spins = 0; round_.load(std::memory_order_acquire) == round; ++spins) {
      if (spins > 4000) std::this_thread::yield();
    }
  }

 private:
  const int threads_;
  std::atomic<int> arrived_{0};
  std::atomic<long> round_{0};
};

// Scratch memory of one worker thread. Its nodes run in turn and share one block per purpose.
class Scratch {
 public:
  explicit Scratch(const Ops& ops) : ops_(ops) {}

  std::span<std::byte> piece(std::size_t index, std::size_t bytes) {
    if (index >= pieces_.size()) pieces_.resize(index + 1);
    auto& [memory, size] = pieces_[index];
    if (size < bytes) {
      memory = ops_.make(bytes);
      size = bytes;
    }
    return {memory.get(), bytes};
  }

 private:
  const Ops& ops_;
  std::vector<std::pair<std::shared_ptr<std::byte>, std::size_t>> pieces_;
};

struct Worker {
  explicit Worker(const Ops& ops) : buffers(ops), host(host_ops()) {}

  Scratch buffers, host;
  Average average;
};

bool is_free(Channel channel) {
  return channel == Channel::measure || channel == Channel::result;
}

// The all-reduces posted in a phase. After the phase, each worker reduces one slice of each, and complete()
// finishes them.
class Means {
 public:
  Means(Mailboxes& mailboxes, const Fabric& network, std::vector<NodeClock>& clocks)
      : mailboxes_(mailboxes), network_(network), clocks_(clocks) {}

  // Called by the first member of each group.
  void add(const Mean& mean) {
    const std::lock_guard lock(mutex_);
    posted_.push_back(mean);
  }
  [[nodiscard]] bool any() const { return !posted_.empty(); }
  void reduce(int worker, int workers, Average& average) {
    for (const Mean& mean : posted_) {
      if (complete(mean)) mailboxes_.average(mean, worker, workers, average);
    }
  }
  void settle() {
    std::erase_if(posted_, [&](const Mean& mean) {
      if (!complete(mean)) return false;
      settle(mean);
      return true;
    });
  }

 private:
  [[nodiscard]] Posting& posting(const Mean& mean, int k) const {
    return mailboxes_.posting(mean.group.member(k), mean.channel, mean.step);
  }
  [[nodiscard]] bool complete(const Mean& mean) const {
    for (int k = 0; k < mean.group.count; ++k) {
      if (!Mailboxes::happened(posting(mean, k), Event::posted, mean.step)) return false;
    }
    return true;
  }
  void settle(const Mean& mean);

  Mailboxes& mailboxes_;
  const Fabric& network_;
  std::vector<NodeClock>& clocks_;  // by rank
  std::mutex mutex_;
  std::vector<Mean> posted_;
  std::vector<double> sums_;
};

// Returns the scalars through each member's own slot. All members finish at the same simulated time.
void Means::settle(const Mean& mean) {
  sums_.resize(mean.scalars.size());
  const double came_s = mailboxes_.sum_scalars(mean, sums_);
  double end_s = 0;
  if (!is_free(mean.channel)) {
    double begin_s = came_s;
    for (int k = 0; k < mean.group.count; ++k) {
      const NodeClock& clock = clocks_[static_cast<std::size_t>(mean.group.member(k))];
      begin_s = std::max({begin_s, clock.sends_until_s, clock.receives_until_s});
    }
    end_s = begin_s + network_.all_reduce_s(mean.group, static_cast<double>(mean.size()));
  }
  for (int k = 0; k < mean.group.count; ++k) {
    Posting& one = posting(mean, k);
    one.scalars = sums_;
    one.posted_s = came_s;
    one.arrives_s.front() = end_s;
    NodeClock& clock = clocks_[static_cast<std::size_t>(mean.group.member(k))];
    if (!is_free(mean.channel)) clock.sends_until_s = clock.receives_until_s = end_s;
    one.reduced.store(mean.step, std::memory_order_release);
  }
}

class SimEngine final : public MailboxEngine {
 public:
  SimEngine(Mailboxes& mailboxes, int rank, const SimSettings& settings, Attendance& attendance, Means& means,
            Worker& worker, NodeClock& clock)
      : MailboxEngine(mailboxes, rank),
        settings_(settings),
        attendance_(attendance),
        means_(means),
        worker_(worker),
        clock_(clock) {}

  std::span<std::byte> scratch(std::size_t bytes) override { return worker_.buffers.piece(pieces_++, bytes); }
  std::span<std::byte> workspace(std::size_t bytes) override {
    return worker_.host.piece(host_pieces_++, bytes);
  }
  double now() const override { return clock_.now_s; }
  bool may_regroup() const override { return attendance_.may_change(); }

  void computing() override {
    ++place_;
    attend();
    attendance_.begin_step(rank_);
    if (settings_.compute.measured) thread_began_s_ = thread_seconds();
  }

  void computed(long step) override {
    if (settings_.compute.measured) {
      const double now_s = thread_seconds();
      clock_.now_s += now_s - thread_began_s_;
      thread_began_s_ = now_s;
    } else {
      clock_.now_s += settings_.compute.seconds(rank_, step);
    }
  }

 private:
  // Each node sends to its successor first, so that no node receives from all peers at once.
  void sending(const Exchange& exchange, Posting& posting) override {
    posting.arrives_s.resize(posting.to.size());
    const auto behind = std::upper_bound(posting.to.begin(), posting.to.end(), rank_) - posting.to.begin();
    for (std::size_t k = 0; k < posting.to.size(); ++k) {
      const std::size_t place = (static_cast<std::size_t>(behind) + k) % posting.to.size();
      const Link& wire = settings_.network.wire(rank_, posting.to[place]);
      const double left_s = clock_.send(wire.busy_s(static_cast<double>(exchange.message_for(place).size())));
      posting.arrives_s[place] = left_s + wire.latency_s;
    }
  }

  void averaging(const Mean& mean, Posting& posting) override {
    posting.arrives_s.assign(1, clock_.now_s);
    if (mean.group.first == rank_) means_.add(mean);
  }

  void attend() override { attendance_.attend(rank_, place_); }

  void await(int peer, const Round& round, Event event) override {
    const Posting& posting = mailboxes_.posting(peer, round.channel, round.step);
    if (Mailboxes::happened(posting, event, round.step)) return;
    // As on a real network, a sender does not wait for failed nodes to read its messages.
    if (event == Event::released && attendance_.follows_record()) return;
    if (attendance_.changed()) throw Regroup();
    fail("deadlock: node {} is waiting at step {} for node {} ({}, {}), which has not reached that point", rank_,
         round.step, peer, name_of(round.channel),
         event == Event::released ? "to finish reading" : "to send");
  }

  void reduce(Round& round) override {
    if (round.mine->reduced.load(std::memory_order_acquire) != round.step) {
      for (int k = 0; k < round.mean.group.count; ++k)
        await(round.mean.group.member(k), round, Event::posted);
      fail("node {} is waiting at step {} for an all-reduce ({}) that was opened in the same phase", rank_, round.step,
           name_of(round.channel));
    }
    round.last_came_s = round.mine->posted_s;
    std::copy(round.mine->scalars.begin(), round.mine->scalars.end(), round.mean.scalars.begin());
  }

  void received(const Round& round) override {
    const double before_s = clock_.now_s;
    if (round.averages) {
      clock_.now_s = std::max(clock_.now_s, round.mine->arrives_s.front());
    } else {
      arrivals_.clear();
      for (std::size_t k = 0; k < round.from.size(); ++k) {
        const Posting& posting = *round.postings[k];
        const Link& wire = settings_.network.wire(round.from[k], rank_);
        arrivals_.push_back({posting.arrives_s[posting.place_of(rank_)],
                             wire.busy_s(static_cast<double>(round.messages[k].size()))});
      }
      clock_.receive(arrivals_);
    }
    traffic_.waited_s += clock_.now_s - before_s;
  }

  const SimSettings& settings_;
  Attendance& attendance_;
  Means& means_;
  Worker& worker_;
  NodeClock& clock_;
  std::size_t pieces_ = 0, host_pieces_ = 0;
  double thread_began_s_ = 0;
  std::vector<Arrival> arrivals_;
};

// One simulated generation: the mailboxes, the engines, and the workers that advance them phase by phase.
class Play {
 public:
  Play(const SimSettings& settings, const Ops& ops, Attendance& attendance)
      : settings_(settings),
        attendance_(attendance),
        mailboxes_(settings.nodes, ops, false),
        clocks_(static_cast<std::size_t>(settings.nodes)),
        means_(mailboxes_, settings_.network, clocks_),
        barrier_(settings.workers) {
    for (int worker = 0; worker < settings.workers; ++worker)
      workers_.push_back(std::make_unique<Worker>(ops));
    for (int rank = 0; rank < settings.nodes; ++rank) {
      engines_.push_back(std::make_unique<SimEngine>(mailboxes_, rank, settings_, attendance_, means_,
                                                     *workers_[worker_of(rank)],
                                                     clocks_[static_cast<std::size_t>(rank)]));
    }
  }

  void run(const NodeFactory& make) {
    for (auto& engine : engines_) programs_.push_back(make(*engine));
    std::vector<std::jthread> others;
    for (int worker = 1; worker < settings_.workers; ++worker) {
      others.emplace_back([this, worker] { work(worker); });
    }
    work(0);
    others.clear();
    if (failure_) std::rethrow_exception(failure_);
    if (!attendance_.changed()) return;
    for (std::size_t rank = 0; rank < programs_.size(); ++rank) {
      if (attendance_.stays(static_cast<int>(rank))) programs_[rank]->leave();
    }
  }

 private:
  std::size_t worker_of(int rank) const {
    return static_cast<std::size_t>(static_cast<long>(rank) * settings_.workers / settings_.nodes);
  }

  // The main loop of every worker. Each runs its own nodes and averages its own slices.
  void work(int worker) {
    do {
      guarded([&] { run_phase(worker); });
      barrier_.meet([this] {
        go_on_ = !failure_ && more_.exchange(false);
        if (attendance_.may_change()) attendance_.settle();
        averaging_ = go_on_ && means_.any();
      });
      if (averaging_) {
        guarded([&] {
          means_.reduce(worker, settings_.workers, workers_[static_cast<std::size_t>(worker)]->average);
        });
        barrier_.meet([this] { means_.settle(); });
      }
    } while (go_on_);
  }

  void run_phase(int worker) {
    bool more = false;
    for (int rank = 0; rank < settings_.nodes; ++rank) {
      if (worker_of(rank) != static_cast<std::size_t>(worker)) continue;
      more = attendance_.move(rank, *programs_[static_cast<std::size_t>(rank)]) || more;
    }
    if (more) more_.store(true);
  }

  template <class Body>
  void guarded(const Body& body) {
    try {
      body();
    } catch (...) {
      const std::lock_guard lock(failure_mutex_);
      if (!failure_) failure_ = std::current_exception();
    }
  }

  const SimSettings settings_;
  Attendance& attendance_;
  Mailboxes mailboxes_;
  std::vector<NodeClock> clocks_;
  Means means_;
  Barrier barrier_;
  std::vector<std::unique_ptr<Worker>> workers_;
  std::vector<std::unique_ptr<SimEngine>> engines_;
  std::vector<std::unique_ptr<NodeProgram>> programs_;
  std::atomic<bool> more_{false};          // at least one program has not finished
  bool go_on_ = true, averaging_ = false;  // written only inside the barrier
  std::mutex failure_mutex_;
  std::exception_ptr failure_;
};

class Sim final : public LocalWorld {
 public:
  Sim(const SimSettings& settings, const Ops& ops)
      : LocalWorld(settings.nodes, settings.churn), settings_(settings), ops_(ops) {}

  bool simulated() const override { return true; }

 private:
  void play(const NodeFactory& make, Attendance& attendance) override {
    SimSettings present = settings_;
    present.nodes = nodes();
    present.workers = std::min(present.workers, present.nodes);
    Play(present, ops_, attendance).run(make);
  }

  const SimSettings settings_;
  const Ops& ops_;
};

}  // namespace

double Compute::seconds(int node, long step) const {
  if (stragglers == 0) return step_s;
  const Key draw =
      key.at(Purpose::straggler).at(static_cast<std::uint64_t>(node)).at(static_cast<std::uint64_t>(step));
  return draw.uniform() < stragglers ? step_s * slowdown : step_s;
}

double thread_seconds() {
  timespec now{};
  clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
  return static_cast<double>(now.tv_sec) + 1e-9 * static_cast<double>(now.tv_nsec);
}

std::unique_ptr<World> make_sim_world(const SimSettings& settings, const Ops& ops) {
  return std::make_unique<Sim>(settings, ops);
}

SimSettings sim_settings(Args& args) {
  SimSettings sim;
  sim.nodes = static_cast<int>(args.whole("nodes", 16, "Number of simulated nodes", between(1, 1 << 20)));
  sim.workers = static_cast<int>(args.whole("threads", 1, "Number of threads that run the nodes", between(1, 256)));
  const auto wire = [&](const std::string& prefix, double latency_us, double gbit_per_s,
                        const std::string& where) {
    Link result;
    result.latency_s =
        1e-6 * args.number(prefix + "latency_us", latency_us, "Message latency in microseconds " + where, at_least(0));
    result.s_per_byte =
        8e-9 / args.number(prefix + "gbit_per_s", gbit_per_s, "Bandwidth in Gbit/s of each node's link " + where, above(0));
    return result;
  };
  sim.network.between = wire("", 50, 10, "between hosts");
  sim.compute.step_s =
      1e-3 * args.number("step_ms", 1, "Compute time of a local step in milliseconds; measured by default for neural models",
                         at_least(0));
  sim.compute.measured =
      args.flag("measured", false, "Use the measured step time on this machine instead of step_ms");
  sim.compute.stragglers = args.number("stragglers", 0, "Fraction of steps that are slow", between(0, 1));
  sim.compute.slowdown = args.number("slowdown", 4, "Factor by which a slow step takes longer", at_least(1));
  const std::vector<std::string> ways = {"direct", "ring", "halving", "tree"};
  const std::string way = args.choice("all_reduce", ways, "All-reduce algorithm of the cost model");
  sim.network.all_reduce = static_cast<AllReduce>(std::find(ways.begin(), ways.end(), way) - ways.begin());
  sim.network.host = static_cast<int>(args.whole("nodes_per_host", 1, "Number of nodes per host", at_least(1)));
  sim.network.inside = wire("host_", 5, 100, "within a host");
  sim.compute.key = Key(static_cast<std::uint64_t>(args.whole("seed", 0, "Random seed for stragglers and failures", at_least(0))));
  std::vector<Turn> record;
  if (const std::string file = args.text("replay", "", "Path to a run.jsonl whose membership changes are replayed");
      !file.empty() && !args.describes()) {
    RecordedRun run = read_turns(file);
    sim.nodes = run.nodes;
    record = std::move(run.turns);
  }
  sim.churn = churn_of(args, sim.nodes);
  sim.churn.record = std::move(record);
  sim.churn.key = sim.compute.key;
  sim.workers = std::min(sim.workers, sim.nodes);
  return sim;
}

namespace world {

std::unique_ptr<World> make_sim(Args& args) {
  return make_sim_world(sim_settings(args), host_ops());
}

}  // namespace world
}  // namespace tacit
