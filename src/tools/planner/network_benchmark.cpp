#include "planner/network_benchmark.h"

#include <fmt/ranges.h>
#include <unistd.h>

#include <algorithm>
#include <cmath>
#include <coroutine>
#include <cstring>
#include <exception>
#include <fstream>
#include <optional>
#include <utility>

#include "base/error.h"
#include "base/median.h"
#include "base/system.h"
#include "files/host.h"

namespace tacit {
namespace {

class AverageRounds final : public Rounds {
 public:
  AverageRounds(Engine& engine, const BufferPair& buffers) : engine_(engine), buffer_(buffers.x) {}

  void run_phase(int phase, long step, std::size_t size) override {
    if (phase == 0) {
      request_ =
          engine_.all_reduce({Channel::average, step, buffer_.slice(0, size), {}, {0, 1, engine_.size()}});
    } else {
      request_.finish();
    }
  }

 private:
  Engine& engine_;
  Buffer buffer_;
  Request request_;
};

class GossipRounds final : public Rounds {
 public:
  GossipRounds(Engine& engine, const BufferPair& buffers, const Graph& graph)
      : engine_(engine), graph_(graph), buffers_(buffers) {}

  void run_phase(int phase, long step, std::size_t size) override {
    const Buffer x = buffers_.x.slice(0, size);
    if (phase == 0) {
      graph_.at(round_++, engine_.rank(), peers_);
      request_ = engine_.exchange({Channel::gossip, step, {x, {}, {}}, peers_.to, peers_.from});
      return;
    }
    previous_.wait_sent();
    const std::span<const Message> messages = request_.wait();
    terms_.assign(1, {peers_.self, x});
    for (std::size_t k = 0; k < messages.size(); ++k) {
      terms_.push_back({peers_.weights[k], messages[k].buffer});
    }
    ops::combine(buffers_.mixed.slice(0, size), terms_);
    request_.release();
    previous_ = std::move(request_);
    std::swap(buffers_.x, buffers_.mixed);
  }

  void finish() override { previous_.wait_sent(); }

 private:
  Engine& engine_;
  const Graph& graph_;
  BufferPair buffers_;
  long round_ = 0;
  Neighbors peers_;
  std::vector<Term> terms_;
  Request request_, previous_;
};

// A ping-pong in two exchanges: one node sends a vector, and the other reads it and replies with one element.
// All other nodes only count phases.
class EdgeRounds final : public Rounds {
 public:
  EdgeRounds(Engine& engine, const BufferPair& buffers, int from, int to)
      : engine_(engine),
        buffers_(buffers),
        sends_(engine.rank() == from),
        participates_(sends_ || engine.rank() == to),
        peer_(sends_ ? to : from) {}

  int phases() const override { return 3; }

  void run_phase(int phase, long step, std::size_t size) override {
    if (!participates_) return;
    if (phase == 0) ping_ = open(step, buffers_.x.slice(0, size), sends_);
    if (phase == 1) {
      close(ping_);
      previous_pong_.wait_sent();
      pong_ = open(step + 1, buffers_.mixed.slice(0, 1), !sends_);
    }
    if (phase == 2) {
      close(pong_);
      ping_.wait_sent();
      previous_pong_ = std::move(pong_);
    }
  }

  void finish() override { previous_pong_.wait_sent(); }

 private:
  Request open(long step, Buffer buffer, bool sends) {
    const std::span<const int> other(&peer_, 1), no_peers;
    return engine_.exchange(
        {Channel::gossip, step, {buffer, {}, {}}, sends ? other : no_peers, sends ? no_peers : other});
  }

  // Reads the whole message, because shared-memory backends would otherwise move no data.
  void close(Request& request) {
    for (const Message& message : request.wait()) (void)ops::all_finite(message.buffer);
    request.release();
  }

  Engine& engine_;
  BufferPair buffers_;
  bool sends_, participates_;
  int peer_;
  Request ping_, pong_, previous_pong_;
};

constexpr double batch_s = 2e-3;  // long enough to amortize the overhead around a batch
constexpr double max_repeats = 1000;
constexpr int warmup_batches = 2;  // these connect and calibrate the round time
constexpr int min_batches = 3;
constexpr double max_simulated_bytes = 0x1p31;  // simulated cost is linear, so larger sizes add nothing
constexpr double growth = 4;                    // maximum increase in time from one size to the next
constexpr std::size_t min_edge_bytes = std::size_t{1} << 16, max_edge_bytes = std::size_t{1} << 26;
constexpr double edge_s = 0.2;  // time budget per size
constexpr int edge_iterations = 5;
constexpr long max_analyzed_rounds = 64;

// The traffic pattern of a gossip round.
struct TrafficPattern {
  double messages = 0;    // sent by the busiest node, averaged over rounds
  std::size_t peers = 0;  // maximum in-degree
};

TrafficPattern traffic_pattern(const Graph& graph, int nodes) {
  const long rounds =
      graph.period() > 0 ? std::min(graph.period(), max_analyzed_rounds) : max_analyzed_rounds;
  TrafficPattern pattern;
  Neighbors peers;
  for (long round = 0; round < rounds; ++round) {
    std::size_t max_sent = 0;
    for (int node = 0; node < nodes; ++node) {
      graph.at(round, node, peers);
      max_sent = std::max(max_sent, peers.to.size());
      pattern.peers = std::max(pattern.peers, peers.from.size());
    }
    pattern.messages += static_cast<double>(max_sent) / static_cast<double>(rounds);
  }
  return pattern;
}

std::vector<std::string> default_topologies() {
  const auto is_required = [](const Parameter& parameter) { return parameter.default_value.empty(); };
  std::vector<std::string> names;
  for (const RegistryEntry<TopologyConfig>& item : topologies().items()) {
    const auto parameters = Registry<TopologyConfig>::parameters(item);
    if (std::none_of(parameters.begin(), parameters.end(), is_required)) names.emplace_back(item.name);
  }
  return names;
}

// Host information that every node sends to all others.
struct HostMemory {
  char host[64] = {};
  double free_bytes = 0;
};

// Returns the smallest share of its host's free memory that any node has.
double free_bytes_per_node(const std::vector<HostMemory>& nodes) {
  double minimum = std::numeric_limits<double>::infinity();
  for (const HostMemory& node : nodes) {
    const auto on_same_host = [&](const HostMemory& other) {
      return std::strcmp(node.host, other.host) == 0;
    };
    minimum =
        std::min(minimum, node.free_bytes / static_cast<double>(std::ranges::count_if(nodes, on_same_host)));
  }
  return minimum;
}

// The return type of a coroutine that runs one phase per call of resume().
class Phases {
 public:
  struct promise_type {  // NOLINT(readability-identifier-naming): the language requires this name
    std::exception_ptr error;

    Phases get_return_object() { return Phases(*this); }
    std::suspend_always initial_suspend() { return {}; }
    std::suspend_always final_suspend() noexcept { return {}; }
    void return_void() {}
    void unhandled_exception() { error = std::current_exception(); }
  };

  explicit Phases(promise_type& promise)
      : handle_(std::coroutine_handle<promise_type>::from_promise(promise)) {}
  Phases(Phases&& other) noexcept : handle_(std::exchange(other.handle_, {})) {}
  ~Phases() {
    if (handle_) handle_.destroy();
  }

  // Returns false once the coroutine has finished. Rethrows its exception.
  bool resume() {
    handle_.resume();
    if (handle_.promise().error) std::rethrow_exception(handle_.promise().error);
    return !handle_.done();
  }

 private:
  std::coroutine_handle<promise_type> handle_;
};
using NextPhase = std::suspend_always;

// An operation to measure at increasing sizes until it exceeds its time budget.
struct Benchmark {
  std::optional<EdgeCost> edge;        // unset for a collective operation
  std::unique_ptr<const Graph> graph;  // set for gossip
  std::unique_ptr<Rounds> rounds;
  std::vector<std::size_t> sizes;  // in bytes
  int iterations = 10;
  double seconds = 1;  // time budget per size
  OperationCost measured;
};

// Runs the benchmark on one node. All nodes make the same decisions because they share their timings.
class BenchmarkProgram final : public NodeProgram {
 public:
  // Rank 0 stores the results in `result` at the end.
  BenchmarkProgram(Engine& engine, const NetworkBenchmarkSettings& settings, bool simulated,
                   NetworkProfile& result)
      : engine_(engine),
        settings_(settings),
        simulated_(simulated),
        result_(result),
        durations_(static_cast<std::size_t>(engine.size())) {}

  bool advance() override { return phases_.resume(); }

 private:
  Phases run() {
    send_host_info();
    co_await NextPhase();
    receive_host_info();
    choose_buffers();
    add_edges();
    add_operation("mean", nullptr);
    add_topologies();
    co_await NextPhase();
    request_.wait_sent();  // the send must complete before another round reuses its slot
    for (Benchmark& benchmark : benchmarks_) {
      for (const std::size_t bytes : benchmark.sizes) {
        if (exceeds_budget(benchmark, bytes)) break;
        Phases measurement = measure(benchmark, bytes);
        while (measurement.resume()) co_await NextPhase();
      }
      benchmark.rounds.reset();
      record(benchmark);
    }
    if (engine_.rank() == 0) result_ = std::move(profile_);
  }

  void send_host_info() {
    for (int rank = 0; rank < engine_.size(); ++rank) {
      if (rank != engine_.rank()) others_.push_back(rank);
    }
    gethostname(local_host_.host, sizeof local_host_.host - 1);
    local_host_.free_bytes = static_cast<double>(available_memory());
    const auto bytes = std::as_bytes(std::span(&local_host_, 1));
    request_ = engine_.exchange({Channel::gossip, step_, {{}, bytes, {}}, others_, others_, bytes.size()});
    step_ += steps_per_round;
  }

  void receive_host_info() {
    std::vector<HostMemory> nodes(durations_.size(), local_host_);
    const std::span<const Message> messages = request_.wait();
    for (std::size_t k = 0; k < messages.size(); ++k) {
      std::memcpy(&nodes[static_cast<std::size_t>(others_[k])], messages[k].bytes.data(), sizeof(HostMemory));
    }
    request_.release();
    for (const HostMemory& node : nodes) profile_.hosts.emplace_back(node.host);
    free_bytes_ = free_bytes_per_node(nodes);
    if (simulated_) free_bytes_ = std::min(free_bytes_, max_simulated_bytes / engine_.size());
  }

  // Uses at most half of the free memory, for two vectors and up to two rounds of received messages.
  void choose_buffers() {
    std::size_t bytes = settings_.min_bytes;
    while (bytes * 4 <= settings_.max_bytes && 4.0 * static_cast<double>(bytes * 4) <= free_bytes_ / 2) {
      bytes *= 4;
    }
    // Space the buffers an odd number of cache lines apart, like a node's buffers.
    const std::size_t stride = (bytes / 64 | 1) * 64 + 64;
    const auto memory = engine_.memory(2 * stride);
    const auto buffer = [&](std::size_t at) {
      return Buffer{reinterpret_cast<float*>(memory.data() + at), bytes / sizeof(float)};
    };
    buffers_ = {buffer(0), buffer(stride)};
    ops::fill(buffers_.x, static_cast<float>(engine_.rank() + 1));
    ops::fill(buffers_.mixed, 0);
  }

  void add_edges() {
    const std::size_t max_bytes = std::min(max_edge_bytes, buffers_.x.size * sizeof(float));
    for (int from = 0; from < engine_.size() && settings_.edges; ++from) {
      for (int to = 0; to < engine_.size(); ++to) {
        if (from == to) continue;
        Benchmark& benchmark = benchmarks_.emplace_back();
        benchmark.edge = {from, to};
        benchmark.rounds = std::make_unique<EdgeRounds>(engine_, buffers_, from, to);
        benchmark.sizes = {sizeof(float)};
        for (std::size_t bytes = min_edge_bytes; bytes <= max_bytes; bytes *= 4)
          benchmark.sizes.push_back(bytes);
        benchmark.iterations = std::min(settings_.iterations, edge_iterations);
        benchmark.seconds = std::min(settings_.seconds, edge_s);
      }
    }
  }

  // Adds a gossip benchmark, or an all-reduce benchmark if `graph` is null.
  void add_operation(const std::string& name, std::unique_ptr<const Graph> graph) {
    const double n = engine_.size();
    const TrafficPattern pattern =
        graph ? traffic_pattern(*graph, engine_.size()) : TrafficPattern{2 * (n - 1) / n, 1};
    Benchmark& benchmark = benchmarks_.emplace_back();
    benchmark.rounds = graph ? gossip_rounds(engine_, buffers_, *graph) : average_rounds(engine_, buffers_);
    benchmark.graph = std::move(graph);
    benchmark.iterations = settings_.iterations;
    benchmark.seconds = settings_.seconds;
    benchmark.measured = {name, pattern.messages, {}};
    const double available = free_bytes_ / 2 - 2.0 * static_cast<double>(buffers_.x.size * sizeof(float));
    for (std::size_t bytes = settings_.min_bytes; bytes <= settings_.max_bytes; bytes *= 4) {
      const bool fits = 2.0 * static_cast<double>(pattern.peers * bytes) <= available &&
                        bytes / sizeof(float) <= buffers_.x.size;
      if (!fits && !benchmark.sizes.empty()) {
        benchmark.measured.skip_reason = fmt::format("buffers of {} bytes do not fit in memory", bytes);
        return;
      }
      benchmark.sizes.push_back(bytes);
    }
  }

  // An unsupported topology is an error only if the user named it.
  void add_topologies() {
    const bool all = settings_.topologies.empty();
    for (const std::string& name : all ? default_topologies() : settings_.topologies) {
      if (name == "none") continue;
      const auto topology = topologies().make(name);
      const auto rejection = topology->validate(engine_.size());
      if (rejection && !all) fail("bench: {}", *rejection);
      if (rejection) {
        profile_.notes.push_back(*rejection);
      } else if (engine_.size() > 1) {
        add_operation(name, topology->build(engine_.size()));
      }
    }
  }

  // Returns whether the previous size predicts that `bytes` would take too long, and if so records why.
  bool exceeds_budget(Benchmark& benchmark, std::size_t bytes) const {
    const std::vector<SizeCost>& done = benchmark.measured.sizes;
    if (simulated_ || done.empty() || min_batches * growth * done.back().time_s <= benchmark.seconds)
      return false;
    benchmark.measured.skip_reason =
        fmt::format("buffers of {} bytes take more than {:g} s", bytes, benchmark.seconds);
    return true;
  }

  // Times batches of rounds of one size and records the median. A simulation needs only one batch and no
  // warm-up, but its rounds may differ.
  Phases measure(Benchmark& benchmark, std::size_t bytes) {
    long repeats = simulated_ ? benchmark.iterations : 1;  // rounds per batch
    double elapsed_s = 0;
    std::vector<double> times;
    const int first_batch = simulated_ ? 0 : -warmup_batches;
    const long end_batch = simulated_ ? 1 : benchmark.iterations;
    for (int batch = first_batch; batch < end_batch; ++batch) {
      if (batch >= min_batches && elapsed_s >= benchmark.seconds) break;
      const double start_s = engine_.now();
      for (long round = 0; round < repeats; ++round, step_ += steps_per_round) {
        for (int phase = 0; phase < benchmark.rounds->phases(); ++phase) {
          if (phase > 0) co_await NextPhase();  // a round begins in the last phase of the previous one
          benchmark.rounds->run_phase(phase, step_, bytes / sizeof(float));
        }
      }
      share_duration(engine_.now() - start_s);
      co_await NextPhase();
      request_.finish();
      benchmark.rounds->finish();
      const double round_s = std::ranges::max(durations_) / static_cast<double>(repeats);
      elapsed_s += round_s * static_cast<double>(repeats);
      if (batch >= 0) times.push_back(round_s);
      if (batch == -1 && round_s > 0)
        repeats = std::lround(std::min(std::ceil(batch_s / round_s), max_repeats));
    }
    benchmark.measured.sizes.push_back({bytes, median(times), static_cast<int>(times.size())});
  }

  // Uses a channel that advances simulated time, so that all clocks agree when the next batch begins.
  void share_duration(double seconds) {
    std::ranges::fill(durations_, 0.0);
    durations_[static_cast<std::size_t>(engine_.rank())] = seconds;
    request_ = engine_.all_reduce({Channel::schedule, step_, {}, durations_, {0, 1, engine_.size()}});
  }

  void record(const Benchmark& benchmark) {
    if (!benchmark.edge) return profile_.operations.push_back(benchmark.measured);
    const SizeCost &small = benchmark.measured.sizes.front(), &large = benchmark.measured.sizes.back();
    const SizeCost transfer{large.bytes, large.time_s - small.time_s};
    profile_.edges.push_back({benchmark.edge->from, benchmark.edge->to, small.time_s / 2, transfer.speed()});
  }

  Engine& engine_;
  const NetworkBenchmarkSettings& settings_;
  const bool simulated_;
  NetworkProfile& result_;

  NetworkProfile profile_;
  HostMemory local_host_;
  std::vector<int> others_;
  Request request_;
  double free_bytes_ = 0;  // per node
  BufferPair buffers_;
  std::vector<Benchmark> benchmarks_;
  long step_ = 0;
  std::vector<double> durations_;  // of the last batch, by rank
  Phases phases_ = run();
};

}  // namespace

std::unique_ptr<Rounds> average_rounds(Engine& engine, const BufferPair& buffers) {
  return std::make_unique<AverageRounds>(engine, buffers);
}

std::unique_ptr<Rounds> gossip_rounds(Engine& engine, const BufferPair& buffers, const Graph& graph) {
  return std::make_unique<GossipRounds>(engine, buffers, graph);
}

// Weights by 1 / time^2 so that small sizes count as much as large ones.
std::size_t available_memory() {
  std::ifstream file("/proc/meminfo");
  for (std::string word; file >> word && word != "MemAvailable:";) {
  }
  std::size_t kibibytes = 0;
  file >> kibibytes;
  return kibibytes * 1024;
}

NetworkProfile benchmark_network(Backend& backend, const NetworkBenchmarkSettings& settings) {
  if (settings.min_bytes < sizeof(float) || settings.min_bytes > settings.max_bytes) {
    fail("bench net: sizes must be ascending and at least 4 bytes, got {}..{}", settings.min_bytes,
         settings.max_bytes);
  }
  const double start_s = monotonic_seconds();
  backend.rendezvous({{"version", TACIT_VERSION},
                      {"command", "bench net"},
                      {"sizes", fmt::format("{}..{}", settings.min_bytes, settings.max_bytes)},
                      {"iterations", std::to_string(settings.iterations)},
                      {"seconds", fmt::format("{}", settings.seconds)},
                      {"topology", fmt::format("{}", fmt::join(settings.topologies, " "))}});
  NetworkProfile measured;
  backend.run([&](Engine& engine) -> std::unique_ptr<NodeProgram> {
    return std::make_unique<BenchmarkProgram>(engine, settings, backend.simulated(), measured);
  });
  measured.elapsed_s = monotonic_seconds() - start_s;
  return measured;
}

}  // namespace tacit
