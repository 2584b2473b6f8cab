#include "simulator/sim.h"

#include <algorithm>
#include <atomic>
#include <ctime>
#include <exception>
#include <thread>

#include "base/error.h"
#include "base/mutex.h"
#include "simulator/mailboxes.h"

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

// The state of one worker thread. Its nodes run in turn and share the scratch blocks.
struct alignas(64) Worker {
  std::vector<ReceiveBufferPool::Allocation> scratch;
  Averager average;
};

// Returns `bytes` bytes of blocks[index], which grows if necessary.
std::span<std::byte> shared_block(std::vector<ReceiveBufferPool::Allocation>& blocks, std::size_t index,
                                  std::size_t bytes) {
  if (index >= blocks.size()) blocks.resize(index + 1);
  if (blocks[index].capacity < bytes) blocks[index] = {ops::allocate(bytes), bytes};
  return blocks[index].bytes(0, bytes);
}

// The mailboxes and clocks of all nodes, and their open all-reduces. After a phase, each worker averages one
// slice of every all-reduce that all members have posted, and complete_all_reduces() finishes them.
class SimNetwork : public Mailboxes {
 public:
  SimNetwork(const NetworkModel& model, int nodes)
      : Mailboxes(nodes, /*blocking=*/false), model_(model), clocks_(static_cast<std::size_t>(nodes)) {}

  NodeClock& clock(int rank) { return clocks_[static_cast<std::size_t>(rank)]; }

  // Called by the first member of each group.
  void add_all_reduce(const AllReduceOp& op) {
    const MutexLock lock(mutex_);
    added_.push_back(op);
  }
  // Takes over the all-reduces of the phase that has ended. Returns whether any are open.
  bool collect_all_reduces() {
    const MutexLock lock(mutex_);
    all_reduces_.insert(all_reduces_.end(), added_.begin(), added_.end());
    added_.clear();
    return !all_reduces_.empty();
  }
  void average_slices(int worker, int workers, Averager& averager) {
    for (const AllReduceOp& op : all_reduces_) {
      if (all_posted(op)) average(op, worker, workers, averager);
    }
  }
  void complete_all_reduces() {
    std::erase_if(all_reduces_, [&](const AllReduceOp& op) {
      if (!all_posted(op)) return false;
      complete(op);
      return true;
    });
  }

 private:
  [[nodiscard]] bool all_posted(const AllReduceOp& op) {
    for (int k = 0; k < op.group.count; ++k) {
      if (!has_occurred({op.group.member(k), op.channel, op.step}, Event::posted)) return false;
    }
    return true;
  }

  [[nodiscard]] double all_reduce_s(const AllReduceOp& op) const {
    return model_.all_reduce_s(op.group, static_cast<double>(op.size()));
  }

  // Returns the scalars through each member's own slot. All members finish at the same simulated time.
  void complete(const AllReduceOp& op) {
    sums_.resize(op.scalars.size());
    const double last_arrival_s = sum_scalars(op, sums_);
    double end_s = 0;
    if (!op.is_diagnostic()) {
      double begin_s = last_arrival_s;
      for (int k = 0; k < op.group.count; ++k) {
        const NodeClock& member_clock = clock(op.group.member(k));
        begin_s = std::max({begin_s, member_clock.sends_until_s, member_clock.receives_until_s});
      }
      end_s = begin_s + all_reduce_s(op);
    }
    for (int k = 0; k < op.group.count; ++k) {
      const int member = op.group.member(k);
      Slot& member_slot = slot(member, op.channel, op.step);
      member_slot.scalars = sums_;
      member_slot.posted_s = last_arrival_s;
      member_slot.arrival_s.front() = end_s;
      if (!op.is_diagnostic()) clock(member).sends_until_s = clock(member).receives_until_s = end_s;
      member_slot.reduced.store(op.step, std::memory_order_release);
    }
  }

  const NetworkModel& model_;
  std::vector<NodeClock> clocks_;
  Mutex mutex_;
  std::vector<AllReduceOp> added_ TACIT_GUARDED_BY(mutex_);  // in the current phase
  std::vector<AllReduceOp> all_reduces_;                     // written only inside the barrier
  std::vector<double> sums_;
};

class SimEngine final : public MailboxEngine {
 public:
  SimEngine(SimNetwork& network, ChurnSimulator& churn, int rank, const SimSettings& settings, Worker& worker)
      : MailboxEngine(network, churn, rank),
        settings_(settings),
        network_(network),
        worker_(worker),
        clock_(network.clock(rank)) {}

  std::span<std::byte> scratch(std::size_t bytes) override {
    return shared_block(worker_.scratch, scratch_blocks_++, bytes);
  }
  bool overlaps_rounds() const override { return true; }
  double now() const override { return clock_.now_s; }

  void begin_compute() override {
    ++progress_;
    check_interrupted();
    churn_.begin_step(rank_);
    if (settings_.compute.measured) cpu_begin_s_ = thread_cpu_seconds();
  }

  void end_compute(long step) override {
    if (settings_.compute.measured) {
      const double now_s = thread_cpu_seconds();
      clock_.now_s += now_s - cpu_begin_s_;
      cpu_begin_s_ = now_s;
    } else {
      clock_.now_s += settings_.compute.seconds(rank_, step);
    }
  }

  void charge_copy(double bytes) override { clock_.now_s += bytes * settings_.compute.copy_s_per_byte; }

 private:
  // Each node sends to its successor first, so that no node receives from all peers at once.
  void on_exchange(const NeighborExchange& exchange, Slot& slot) override {
    slot.arrival_s.resize(slot.to.size());
    const auto successor = std::upper_bound(slot.to.begin(), slot.to.end(), rank_) - slot.to.begin();
    for (std::size_t k = 0; k < slot.to.size(); ++k) {
      const std::size_t index = (static_cast<std::size_t>(successor) + k) % slot.to.size();
      const LinkModel& link = settings_.network.link(rank_, slot.to[index]);
      const auto bytes = static_cast<double>(exchange.message_for(index).size());
      const double sent_s = clock_.send(link.busy_s(bytes));
      slot.arrival_s[index] = sent_s + link.latency_s;
    }
    round_sent_s_ = clock_.sends_until_s;
  }

  void on_all_reduce(const AllReduceOp& op, Slot& slot) override {
    slot.arrival_s.assign(1, clock_.now_s);
    if (op.group.first == rank_) network_.add_all_reduce(op);
  }

  double received_s(int /*id*/) const override { return clock_.receives_until_s; }
  double confirmed_s(int /*id*/) const override {
    const LinkModel& link = settings_.network.link(rank_, (rank_ + size() - 1) % size());
    return std::min(clock_.now_s, round_sent_s_ + 2 * link.latency_s);
  }
  void check_interrupted() override { churn_.check_interrupted(rank_, progress_); }

  void await(int peer, const MailboxRound& round, Event event) override {
    if (mailboxes_.has_occurred({peer, round.channel, round.step}, event)) return;
    // As on a real network, a sender does not wait for failed nodes to read its messages.
    if (event == Event::released && churn_.is_replay()) return;
    if (churn_.changed()) throw MembershipChanged();
    fail("deadlock: node {} is waiting at step {} for node {} ({}, {}), which has not reached that point",
         rank_, round.step, peer, name_of(round.channel),
         event == Event::released ? "to finish reading" : "to send");
  }

  void reduce(MailboxRound& round) override {
    if (round.own_slot->reduced.load(std::memory_order_acquire) != round.step) {
      for (int k = 0; k < round.reduction.group.count; ++k)
        await(round.reduction.group.member(k), round, Event::posted);
      fail("node {} is waiting at step {} for an all-reduce ({}) that was opened in the same phase", rank_,
           round.step, name_of(round.channel));
    }
    round.last_arrival_s = round.own_slot->posted_s;
    std::ranges::copy(round.own_slot->scalars, round.reduction.scalars.begin());
  }

  void on_received(const MailboxRound& round) override {
    const double before_s = clock_.now_s;
    if (round.is_all_reduce) {
      clock_.now_s = std::max(clock_.now_s, round.own_slot->arrival_s.front());
      if (!round.reduction.is_diagnostic()) round_sent_s_ = clock_.sends_until_s;
    } else {
      arrivals_.clear();
      for (std::size_t k = 0; k < round.from.size(); ++k) {
        const Slot& slot = *round.slots[k];
        const LinkModel& link = settings_.network.link(round.from[k], rank_);
        arrivals_.push_back({slot.arrival_s[slot.index_of(rank_)],
                             link.busy_s(static_cast<double>(round.messages[k].size()))});
      }
      clock_.receive(arrivals_);
    }
    traffic_.waited_s += clock_.now_s - before_s;
  }

  const SimSettings& settings_;
  SimNetwork& network_;
  Worker& worker_;
  NodeClock& clock_;
  std::size_t scratch_blocks_ = 0;  // requested so far
  double cpu_begin_s_ = 0;
  double round_sent_s_ = 0;  // when the last message other than a record left this node
  std::vector<Arrival> arrivals_;
};

// One simulated generation: the network, the engines, and the workers that advance them phase by phase.
class Simulation {
 public:
  Simulation(const SimSettings& settings, int nodes, ChurnSimulator& churn)
      : threads_(std::min(settings.threads, nodes)),
        churn_(churn),
        network_(settings.network, nodes),
        barrier_(threads_),
        workers_(static_cast<std::size_t>(threads_)) {
    for (int rank = 0; rank < nodes; ++rank)
      engines_.push_back(
          std::make_unique<SimEngine>(network_, churn, rank, settings, workers_[worker_of(rank)]));
  }

  void run(const NodeFactory& make) {
    for (auto& engine : engines_) programs_.push_back(make(*engine));
    std::vector<std::jthread> others;
    for (int worker = 1; worker < threads_; ++worker) {
      others.emplace_back([this, worker] { worker_loop(worker); });
    }
    worker_loop(0);
    others.clear();
    network_.throw_if_failed();
    churn_.save_survivors(programs_);
  }

 private:
  std::size_t worker_of(int rank) const {
    return static_cast<std::size_t>(static_cast<long>(rank) * threads_ / network_.nodes());
  }

  // Runs the worker's own nodes and averages its own slices until the generation ends.
  void worker_loop(int worker) {
    Averager& average = workers_[static_cast<std::size_t>(worker)].average;
    do {
      guarded([&] { run_phase(worker); });
      barrier_.arrive_and_wait([this] {
        running_ = !network_.failed() && unfinished_.exchange(false);
        if (churn_.may_change()) churn_.end_phase();
        averaging_ = running_ && network_.collect_all_reduces();
      });
      if (averaging_) {
        guarded([&] { network_.average_slices(worker, threads_, average); });
        barrier_.arrive_and_wait([this] { network_.complete_all_reduces(); });
      }
    } while (running_);
  }

  void run_phase(int worker) {
    bool unfinished = false;
    for (int rank = 0; rank < network_.nodes(); ++rank) {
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
      network_.fail(std::current_exception());
    }
  }

  const int threads_;
  ChurnSimulator& churn_;
  SimNetwork network_;
  Barrier barrier_;
  std::vector<Worker> workers_;
  std::vector<std::unique_ptr<SimEngine>> engines_;
  std::vector<std::unique_ptr<NodeProgram>> programs_;
  std::atomic<bool> unfinished_{false};      // at least one program has not finished
  bool running_ = true, averaging_ = false;  // written only inside the barrier
};

class SimBackend final : public LocalBackend {
 public:
  explicit SimBackend(const SimSettings& settings)
      : LocalBackend(settings.nodes, settings.churn), settings_(settings) {}

  bool simulated() const override { return true; }

 private:
  void run_generation(const NodeFactory& make, ChurnSimulator& churn) override {
    Simulation(settings_, nodes(), churn).run(make);
  }

  const SimSettings settings_;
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

std::unique_ptr<Backend> make_sim_backend(const SimSettings& settings) {
  return std::make_unique<SimBackend>(settings);
}

SimSettings parse_sim_settings(Args& args) {
  SimSettings sim;
  sim.nodes = static_cast<int>(args.integer("nodes", 16, "Number of simulated nodes", between(1, 1 << 20)));
  sim.threads =
      static_cast<int>(args.integer("threads", 1, "Number of threads that run the nodes", between(1, 256)));
  const auto parse_link = [&](const std::string& prefix, double latency_us, double gbit_per_s,
                              const std::string& where) {
    LinkModel result;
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
  const double copy_gb_per_s = args.number(
      "copy_gb_per_s", 9.4,
      "Memory copy speed in GB/s, which determines the time of encoding and decoding; 0 makes them free",
      at_least(0));
  sim.compute.copy_s_per_byte = copy_gb_per_s > 0 ? 1e-9 / copy_gb_per_s : 0;
  const std::vector<std::string> algorithms = {"direct", "ring", "halving", "tree"};
  const std::string algorithm =
      args.choice("all_reduce", algorithms, "All-reduce algorithm of the cost model");
  sim.network.all_reduce =
      static_cast<AllReduceAlgorithm>(std::ranges::find(algorithms, algorithm) - algorithms.begin());
  sim.network.nodes_per_host =
      static_cast<int>(args.integer("nodes_per_host", 1, "Number of nodes per host", at_least(1)));
  sim.network.intra_host = parse_link("host_", 5, 100, "within a host");
  sim.compute.key = Key(static_cast<std::uint64_t>(
      args.integer("seed", 0, "Random seed for stragglers and failures", at_least(0))));
  const std::string replay_file =
      args.text("replay", "", "Path to a run.jsonl whose membership changes are replayed");
  RecordedRun recorded{sim.nodes, {}};
  if (!replay_file.empty()) recorded = read_recorded_run(replay_file);
  sim.nodes = recorded.nodes;
  sim.churn = parse_churn_config(args, sim.nodes);
  sim.churn.replay = std::move(recorded.generations);
  sim.churn.key = sim.compute.key;
  sim.threads = std::min(sim.threads, sim.nodes);
  return sim;
}

namespace backend {

std::unique_ptr<Backend> make_sim(Args& args) {
  return make_sim_backend(parse_sim_settings(args));
}

}  // namespace backend
}  // namespace tacit
