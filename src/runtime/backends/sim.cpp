#include "backends/sim.h"

#include <algorithm>
#include <atomic>
#include <ctime>
#include <exception>
#include <mutex>
#include <numeric>
#include <thread>

#include "backends/mailboxes.h"
#include "base/error.h"

namespace tacit {
namespace {

// A barrier for a few threads that synchronize every few microseconds. It spins briefly before yielding.
class Barrier {
 public:
  explicit Barrier(int threads) : threads_(threads) {}

  // The last thread to arrive runs `completion` before the others are released.
  template <class Completion>
  void arrive_and_wait(const Completion& completion) {
    const long round = round_.load(std::memory_order_acquire);
    if (arrived_.fetch_add(1, std::memory_order_acq_rel) + 1 == threads_) {
      completion();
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

  std::span<std::byte> block(std::size_t index, std::size_t bytes) {
    if (index >= blocks_.size()) blocks_.resize(index + 1);
    auto& [memory, size] = blocks_[index];
    if (size < bytes) {
      memory = ops_.allocate(bytes);
      size = bytes;
    }
    return {memory.get(), bytes};
  }

 private:
  const Ops& ops_;
  std::vector<std::pair<std::shared_ptr<std::byte>, std::size_t>> blocks_;
};

struct Worker {
  explicit Worker(const Ops& ops) : buffers(ops), host(host_ops()) {}

  Scratch buffers, host;
  Averager average;
};

bool is_free(Channel channel) {
  return channel == Channel::measure || channel == Channel::result;
}

// The all-reduces posted in a phase. After the phase, each worker reduces one slice of each, and complete()
// finishes them.
class PendingAllReduces {
 public:
  PendingAllReduces(Mailboxes& mailboxes, const NetworkModel& network, std::vector<NodeClock>& clocks)
      : mailboxes_(mailboxes), network_(network), clocks_(clocks) {}

  // Called by the first member of each group.
  void add(const AllReduceOp& mean) {
    const std::lock_guard lock(mutex_);
    posted_.push_back(mean);
  }
  [[nodiscard]] bool any() const { return !posted_.empty(); }
  void reduce(int worker, int workers, Averager& average) {
    for (const AllReduceOp& mean : posted_) {
      if (all_posted(mean)) mailboxes_.average(mean, worker, workers, average);
    }
  }
  void complete() {
    std::erase_if(posted_, [&](const AllReduceOp& mean) {
      if (!all_posted(mean)) return false;
      complete(mean);
      return true;
    });
  }

 private:
  [[nodiscard]] Slot& slot(const AllReduceOp& mean, int k) const {
    return mailboxes_.slot(mean.group.member(k), mean.channel, mean.step);
  }
  [[nodiscard]] bool all_posted(const AllReduceOp& mean) const {
    for (int k = 0; k < mean.group.count; ++k) {
      if (!Mailboxes::has_occurred(slot(mean, k), Event::posted, mean.step)) return false;
    }
    return true;
  }
  void complete(const AllReduceOp& mean);

  Mailboxes& mailboxes_;
  const NetworkModel& network_;
  std::vector<NodeClock>& clocks_;  // by rank
  std::mutex mutex_;
  std::vector<AllReduceOp> posted_;
  std::vector<double> sums_;
};

// Returns the scalars through each member's own slot. All members finish at the same simulated time.
void PendingAllReduces::complete(const AllReduceOp& mean) {
  sums_.resize(mean.scalars.size());
  const double last_arrival_s = mailboxes_.sum_scalars(mean, sums_);
  double end_s = 0;
  if (!is_free(mean.channel)) {
    double begin_s = last_arrival_s;
    for (int k = 0; k < mean.group.count; ++k) {
      const NodeClock& clock = clocks_[static_cast<std::size_t>(mean.group.member(k))];
      begin_s = std::max({begin_s, clock.sends_until_s, clock.receives_until_s});
    }
    end_s = begin_s + network_.all_reduce_s(mean.group, static_cast<double>(mean.size()));
  }
  for (int k = 0; k < mean.group.count; ++k) {
    Slot& member_slot = slot(mean, k);
    member_slot.scalars = sums_;
    member_slot.posted_s = last_arrival_s;
    member_slot.arrival_s.front() = end_s;
    NodeClock& clock = clocks_[static_cast<std::size_t>(mean.group.member(k))];
    if (!is_free(mean.channel)) clock.sends_until_s = clock.receives_until_s = end_s;
    member_slot.reduced.store(mean.step, std::memory_order_release);
  }
}

class SimEngine final : public MailboxEngine {
 public:
  SimEngine(Mailboxes& mailboxes, int rank, const SimSettings& settings, ChurnSimulator& churn,
            PendingAllReduces& all_reduces, Worker& worker, NodeClock& clock)
      : MailboxEngine(mailboxes, rank),
        settings_(settings),
        churn_(churn),
        all_reduces_(all_reduces),
        worker_(worker),
        clock_(clock) {}

  std::span<std::byte> scratch(std::size_t bytes) override { return worker_.buffers.block(blocks_++, bytes); }
  std::span<std::byte> workspace(std::size_t bytes) override {
    return worker_.host.block(host_blocks_++, bytes);
  }
  double now() const override { return clock_.now_s; }
  bool is_elastic() const override { return churn_.may_change(); }

  void begin_compute() override {
    ++progress_;
    check_interrupted();
    churn_.begin_step(rank_);
    if (settings_.compute.measured) thread_began_s_ = thread_cpu_seconds();
  }

  void end_compute(long step) override {
    if (settings_.compute.measured) {
      const double now_s = thread_cpu_seconds();
      clock_.now_s += now_s - thread_began_s_;
      thread_began_s_ = now_s;
    } else {
      clock_.now_s += settings_.compute.seconds(rank_, step);
    }
  }

 private:
  // Each node sends to its successor first, so that no node receives from all peers at once.
  void on_exchange(const Exchange& exchange, Slot& slot) override {
    slot.arrival_s.resize(slot.to.size());
    const auto successor = std::upper_bound(slot.to.begin(), slot.to.end(), rank_) - slot.to.begin();
    for (std::size_t k = 0; k < slot.to.size(); ++k) {
      const std::size_t index = (static_cast<std::size_t>(successor) + k) % slot.to.size();
      const Link& link = settings_.network.link(rank_, slot.to[index]);
      const double left_s = clock_.send(link.busy_s(static_cast<double>(exchange.message_for(index).size())));
      slot.arrival_s[index] = left_s + link.latency_s;
    }
  }

  void on_all_reduce(const AllReduceOp& mean, Slot& slot) override {
    slot.arrival_s.assign(1, clock_.now_s);
    if (mean.group.first == rank_) all_reduces_.add(mean);
  }

  void check_interrupted() override { churn_.check_interrupted(rank_, progress_); }

  void await(int peer, const Round& round, Event event) override {
    const Slot& slot = mailboxes_.slot(peer, round.channel, round.step);
    if (Mailboxes::has_occurred(slot, event, round.step)) return;
    // As on a real network, a sender does not wait for failed nodes to read its messages.
    if (event == Event::released && churn_.is_replay()) return;
    if (churn_.changed()) throw MembershipChanged();
    fail("deadlock: node {} is waiting at step {} for node {} ({}, {}), which has not reached that point",
         rank_, round.step, peer, name_of(round.channel),
         event == Event::released ? "to finish reading" : "to send");
  }

  void reduce(Round& round) override {
    if (round.own_slot->reduced.load(std::memory_order_acquire) != round.step) {
      for (int k = 0; k < round.reduction.group.count; ++k)
        await(round.reduction.group.member(k), round, Event::posted);
      fail("node {} is waiting at step {} for an all-reduce ({}) that was opened in the same phase", rank_,
           round.step, name_of(round.channel));
    }
    round.last_arrival_s = round.own_slot->posted_s;
    std::copy(round.own_slot->scalars.begin(), round.own_slot->scalars.end(),
              round.reduction.scalars.begin());
  }

  void on_received(const Round& round) override {
    const double before_s = clock_.now_s;
    if (round.is_all_reduce) {
      clock_.now_s = std::max(clock_.now_s, round.own_slot->arrival_s.front());
    } else {
      arrivals_.clear();
      for (std::size_t k = 0; k < round.from.size(); ++k) {
        const Slot& slot = *round.slots[k];
        const Link& link = settings_.network.link(round.from[k], rank_);
        arrivals_.push_back({slot.arrival_s[slot.index_of(rank_)],
                             link.busy_s(static_cast<double>(round.messages[k].size()))});
      }
      clock_.receive(arrivals_);
    }
    traffic_.waited_s += clock_.now_s - before_s;
  }

  const SimSettings& settings_;
  ChurnSimulator& churn_;
  PendingAllReduces& all_reduces_;
  Worker& worker_;
  NodeClock& clock_;
  std::size_t blocks_ = 0, host_blocks_ = 0;
  double thread_began_s_ = 0;
  std::vector<Arrival> arrivals_;
};

// One simulated generation: the mailboxes, the engines, and the workers that advance them phase by phase.
class Simulation {
 public:
  Simulation(const SimSettings& settings, const Ops& ops, ChurnSimulator& churn)
      : settings_(settings),
        churn_(churn),
        mailboxes_(settings.nodes, ops, false),
        clocks_(static_cast<std::size_t>(settings.nodes)),
        all_reduces_(mailboxes_, settings_.network, clocks_),
        barrier_(settings.threads) {
    for (int worker = 0; worker < settings.threads; ++worker)
      workers_.push_back(std::make_unique<Worker>(ops));
    for (int rank = 0; rank < settings.nodes; ++rank) {
      engines_.push_back(std::make_unique<SimEngine>(mailboxes_, rank, settings_, churn_, all_reduces_,
                                                     *workers_[worker_of(rank)],
                                                     clocks_[static_cast<std::size_t>(rank)]));
    }
  }

  void run(const NodeFactory& make) {
    for (auto& engine : engines_) programs_.push_back(make(*engine));
    std::vector<std::jthread> others;
    for (int worker = 1; worker < settings_.threads; ++worker) {
      others.emplace_back([this, worker] { worker_loop(worker); });
    }
    worker_loop(0);
    others.clear();
    if (failure_) std::rethrow_exception(failure_);
    if (!churn_.changed()) return;
    for (std::size_t rank = 0; rank < programs_.size(); ++rank) {
      if (churn_.survives(static_cast<int>(rank))) programs_[rank]->save_for_resync();
    }
  }

 private:
  std::size_t worker_of(int rank) const {
    return static_cast<std::size_t>(static_cast<long>(rank) * settings_.threads / settings_.nodes);
  }

  // The main loop of every worker. Each runs its own nodes and averages its own slices.
  void worker_loop(int worker) {
    do {
      guarded([&] { run_phase(worker); });
      barrier_.arrive_and_wait([this] {
        running_ = !failure_ && unfinished_.exchange(false);
        if (churn_.may_change()) churn_.end_phase();
        averaging_ = running_ && all_reduces_.any();
      });
      if (averaging_) {
        guarded([&] {
          all_reduces_.reduce(worker, settings_.threads, workers_[static_cast<std::size_t>(worker)]->average);
        });
        barrier_.arrive_and_wait([this] { all_reduces_.complete(); });
      }
    } while (running_);
  }

  void run_phase(int worker) {
    bool unfinished = false;
    for (int rank = 0; rank < settings_.nodes; ++rank) {
      if (worker_of(rank) != static_cast<std::size_t>(worker)) continue;
      unfinished = churn_.advance(rank, *programs_[static_cast<std::size_t>(rank)]) || unfinished;
    }
    if (unfinished) unfinished_.store(true);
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
  ChurnSimulator& churn_;
  Mailboxes mailboxes_;
  std::vector<NodeClock> clocks_;
  PendingAllReduces all_reduces_;
  Barrier barrier_;
  std::vector<std::unique_ptr<Worker>> workers_;
  std::vector<std::unique_ptr<SimEngine>> engines_;
  std::vector<std::unique_ptr<NodeProgram>> programs_;
  std::atomic<bool> unfinished_{false};      // at least one program has not finished
  bool running_ = true, averaging_ = false;  // written only inside the barrier
  std::mutex failure_mutex_;
  std::exception_ptr failure_;
};

class SimBackend final : public LocalBackend {
 public:
  SimBackend(const SimSettings& settings, const Ops& ops)
      : LocalBackend(settings.nodes, settings.churn), settings_(settings), ops_(ops) {}

  bool simulated() const override { return true; }

 private:
  void run_generation(const NodeFactory& make, ChurnSimulator& churn) override {
    SimSettings current = settings_;
    current.nodes = nodes();
    current.threads = std::min(current.threads, current.nodes);
    Simulation(current, ops_, churn).run(make);
  }

  const SimSettings settings_;
  const Ops& ops_;
};

}  // namespace

double ComputeModel::seconds(int node, long step) const {
  if (stragglers == 0) return step_s;
  const Key step_key =
      key.at(Purpose::straggler).at(static_cast<std::uint64_t>(node)).at(static_cast<std::uint64_t>(step));
  return step_key.uniform() < stragglers ? step_s * slowdown : step_s;
}

double thread_cpu_seconds() {
  timespec now{};
  clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
  return static_cast<double>(now.tv_sec) + 1e-9 * static_cast<double>(now.tv_nsec);
}

std::unique_ptr<Backend> make_sim_backend(const SimSettings& settings, const Ops& ops) {
  return std::make_unique<SimBackend>(settings, ops);
}

SimSettings parse_sim_settings(Args& args) {
  SimSettings sim;
  sim.nodes = static_cast<int>(args.integer("nodes", 16, "Number of simulated nodes", between(1, 1 << 20)));
  sim.threads =
      static_cast<int>(args.integer("threads", 1, "Number of threads that run the nodes", between(1, 256)));
  const auto parse_link = [&](const std::string& prefix, double latency_us, double gbit_per_s,
                              const std::string& where) {
    Link result;
    result.latency_s = 1e-6 * args.number(prefix + "latency_us", latency_us,
                                          "Message latency in microseconds " + where, at_least(0));
    result.s_per_byte =
        8e-9 / args.number(prefix + "gbit_per_s", gbit_per_s,
                           "Bandwidth in Gbit/s of each node's link " + where, greater_than(0));
    return result;
  };
  sim.network.inter_host = parse_link("", 50, 10, "between hosts");
  sim.compute.step_s =
      1e-3 *
      args.number("step_ms", 1,
                  "Compute time of a local step in milliseconds; measured by default for neural models",
                  at_least(0));
  sim.compute.measured =
      args.flag("measured", false, "Use the measured step time on this machine instead of step_ms");
  sim.compute.stragglers = args.number("stragglers", 0, "Fraction of steps that are slow", between(0, 1));
  sim.compute.slowdown = args.number("slowdown", 4, "Factor by which a slow step takes longer", at_least(1));
  const std::vector<std::string> algorithms = {"direct", "ring", "halving", "tree"};
  const std::string algorithm =
      args.choice("all_reduce", algorithms, "All-reduce algorithm of the cost model");
  sim.network.all_reduce = static_cast<AllReduceAlgorithm>(
      std::find(algorithms.begin(), algorithms.end(), algorithm) - algorithms.begin());
  sim.network.nodes_per_host =
      static_cast<int>(args.integer("nodes_per_host", 1, "Number of nodes per host", at_least(1)));
  sim.network.intra_host = parse_link("host_", 5, 100, "within a host");
  sim.compute.key = Key(static_cast<std::uint64_t>(
      args.integer("seed", 0, "Random seed for stragglers and failures", at_least(0))));
  std::vector<GenerationRecord> record;
  if (const std::string file =
          args.text("replay", "", "Path to a run.jsonl whose membership changes are replayed");
      !file.empty() && !args.is_introspecting()) {
    RecordedRun run = read_recorded_run(file);
    sim.nodes = run.nodes;
    record = std::move(run.generations);
  }
  sim.churn = parse_churn_config(args, sim.nodes);
  sim.churn.replay = std::move(record);
  sim.churn.key = sim.compute.key;
  sim.threads = std::min(sim.threads, sim.nodes);
  return sim;
}

namespace backend {

std::unique_ptr<Backend> make_sim(Args& args) {
  return make_sim_backend(parse_sim_settings(args), host_ops());
}

}  // namespace backend
}  // namespace tacit
