#include "planner/network_benchmark.h"

#include <fmt/ranges.h>
#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <cmath>
#include <cstring>
#include <optional>

#include "base/error.h"
#include "runner/table.h"
#include "session/host.h"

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
    mix(x, buffers_.mixed.slice(0, size));
    request_.release();
    previous_ = std::move(request_);
    std::swap(buffers_.x, buffers_.mixed);
  }

  void finish() override { previous_.wait_sent(); }

 private:
  void mix(Buffer x, Buffer out) {
    const std::span<const Message> messages = request_.wait();
    terms_.assign(1, {peers_.self, x});
    for (std::size_t k = 0; k < messages.size(); ++k) {
      terms_.push_back({peers_.weights[k], messages[k].buffer});
    }
    engine_.ops().combine(out, terms_);
  }

  Engine& engine_;
  const Graph& graph_;
  BufferPair buffers_;
  long round_ = 0;
  Neighbors peers_;
  std::vector<Term> terms_;
  Request request_, previous_;
};

struct Edge {
  int from, to;
};

// A ping-pong in two exchanges: one node sends a vector, and the other reads it and replies with one element.
// All other nodes only count phases.
class EdgeRounds final : public Rounds {
 public:
  EdgeRounds(Engine& engine, const BufferPair& buffers, Edge edge)
      : engine_(engine),
        buffers_(buffers),
        ends_{edge.from, edge.to},
        sends_(engine.rank() == edge.from),
        participates_(sends_ || engine.rank() == edge.to) {}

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
    const std::span<const int> other(&ends_[sends_ ? 1 : 0], 1), no_peers;
    return engine_.exchange(
        {Channel::gossip, step, {buffer, {}, {}}, sends ? other : no_peers, sends ? no_peers : other});
  }

  // Reads the whole message, because shared-memory backends would otherwise move no data.
  void close(Request& request) {
    for (const Message& message : request.wait())
      finite_ = engine_.ops().all_finite(message.buffer) && finite_;
    request.release();
  }

  Engine& engine_;
  BufferPair buffers_;
  int ends_[2];
  bool sends_, participates_;
  bool finite_ = true;
  Request ping_, pong_, previous_pong_;
};

constexpr double batch_s = 2e-3;  // long enough to amortize the overhead around a batch
constexpr long max_repeats = 1000;
constexpr int first_warmup_batch = -2;  // warm-up batches, which connect and calibrate the round time
constexpr int min_batches = 3;
constexpr double max_simulated_bytes =
    2147483648;               // bytes; simulated cost is linear, so larger sizes add nothing
constexpr double growth = 4;  // maximum increase in time from one size to the next
constexpr std::size_t min_edge_bytes = std::size_t{1} << 16, max_edge_bytes = std::size_t{1} << 26;
constexpr double edge_s = 0.2;  // time budget per size
constexpr int edge_iterations = 5;
constexpr long max_analyzed_rounds = 64;

std::size_t element_count(std::size_t bytes) {
  return bytes / sizeof(float);
}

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
    std::size_t upper = 0;
    for (int node = 0; node < nodes; ++node) {
      graph.at(round, node, peers);
      upper = std::max(upper, peers.to.size());
      pattern.peers = std::max(pattern.peers, peers.from.size());
    }
    pattern.messages += static_cast<double>(upper) / static_cast<double>(rounds);
  }
  return pattern;
}

std::vector<std::string> default_topologies() {
  const auto is_required = [](const Parameter& parameter) { return parameter.default_value.empty(); };
  std::vector<std::string> names;
  for (const RegistryEntry<Topology>& item : topologies().items()) {
    const auto parameters = Registry<Topology>::parameters(item);
    if (std::none_of(parameters.begin(), parameters.end(), is_required)) names.emplace_back(item.name);
  }
  return names;
}

EdgeCost edge_cost(const Edge& edge, const std::vector<SizeCost>& sizes) {
  const double round_trip_s = sizes.front().time_s;
  const SizeCost& large = sizes.back();
  const double transfer_s = large.time_s - round_trip_s;
  const double speed = transfer_s > 0 ? static_cast<double>(large.bytes) / transfer_s
                                      : std::numeric_limits<double>::quiet_NaN();
  return {edge.from, edge.to, round_trip_s / 2, speed};
}

// An operation to measure at increasing sizes until it exceeds its time budget.
struct Benchmark {
  std::optional<Edge> edge;            // unset for a collective operation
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
  // Stores the results in `*result` at the end, unless it is null.
  BenchmarkProgram(Engine& engine, const NetworkBenchmarkSettings& settings, bool simulated,
                   NetworkProfile* result);

  bool advance() override;

 private:
  enum class Stage : unsigned char {
    send_host_info,
    receive_host_info,
    finish_setup,
    run_phase,
    finish_batch
  };
  // Host information that every node sends to all others.
  struct HostInfo {
    char host[64] = {};
    double free_bytes = 0;
  };

  void send_host_info();
  void receive_host_info();
  [[nodiscard]] double free_bytes() const;  // minimum over nodes
  void choose_buffers();
  void add_edges();
  void add_operation(const std::string& name, std::unique_ptr<const Graph> graph);
  void add_topologies();
  void choose_sizes(Benchmark& benchmark, std::size_t peers) const;

  [[nodiscard]] Benchmark& benchmark() { return benchmarks_[current_]; }
  void begin_size();
  void begin_batch();
  void run_phase();
  void share_timings();
  bool finish_batch();
  void record_batch(double seconds);
  [[nodiscard]] bool measured_enough() const;
  bool next_size();
  void store_results();

  Engine& engine_;
  const NetworkBenchmarkSettings& settings_;
  const bool simulated_;
  NetworkProfile* const result_;

  Stage stage_ = Stage::send_host_info;
  HostInfo local_host_;
  std::vector<int> others_;
  Request request_;
  std::vector<HostInfo> hosts_;  // by rank
  std::vector<std::string> notes_;
  BufferPair buffers_;
  std::vector<Benchmark> benchmarks_;

  std::size_t current_ = 0, size_ = 0;  // indices of the current benchmark and size
  int batch_ = 0;                       // negative during warm-up
  long repeats_ = 1, done_ = 0;         // rounds per batch, and rounds completed
  int phase_ = 0;                       // within the round
  long step_ = 0;
  double batch_start_s_ = 0, elapsed_s_ = 0;
  std::vector<double> times_;
  std::vector<double> durations_;  // by rank
};

BenchmarkProgram::BenchmarkProgram(Engine& engine, const NetworkBenchmarkSettings& settings, bool simulated,
                                   NetworkProfile* result)
    : engine_(engine), settings_(settings), simulated_(simulated), result_(result) {
  for (int rank = 0; rank < engine.size(); ++rank) {
    if (rank != engine.rank()) others_.push_back(rank);
  }
  durations_.resize(static_cast<std::size_t>(engine.size()));
}

bool BenchmarkProgram::advance() {
  switch (stage_) {
    case Stage::send_host_info:
      send_host_info();
      stage_ = Stage::receive_host_info;
      return true;
    case Stage::receive_host_info:
      receive_host_info();
      stage_ = Stage::finish_setup;
      return true;
    case Stage::finish_setup:  // the send must complete before another round reuses its slot
      request_.wait_sent();
      begin_size();
      break;
    case Stage::run_phase: break;
    case Stage::finish_batch:
      if (!finish_batch()) return false;
      break;
  }
  run_phase();
  return true;
}

void BenchmarkProgram::send_host_info() {
  gethostname(local_host_.host, sizeof local_host_.host - 1);
  local_host_.free_bytes = static_cast<double>(available_memory());
  const auto bytes = std::as_bytes(std::span(&local_host_, 1));
  request_ = engine_.exchange({Channel::gossip, step_, {{}, bytes, {}}, others_, others_, bytes.size()});
  step_ += steps_per_round;
}

void BenchmarkProgram::receive_host_info() {
  hosts_.assign(static_cast<std::size_t>(engine_.size()), local_host_);
  const std::span<const Message> messages = request_.wait();
  for (std::size_t k = 0; k < messages.size(); ++k) {
    std::memcpy(&hosts_[static_cast<std::size_t>(others_[k])], messages[k].bytes.data(), sizeof(HostInfo));
  }
  request_.release();
  choose_buffers();
  add_edges();
  add_operation("mean", nullptr);
  add_topologies();
}

double BenchmarkProgram::free_bytes() const {
  double minimum = local_host_.free_bytes;
  for (const HostInfo& item : hosts_) {
    const auto nodes = std::count_if(hosts_.begin(), hosts_.end(), [&](const HostInfo& other) {
      return std::strcmp(item.host, other.host) == 0;
    });
    minimum = std::min(minimum, item.free_bytes / static_cast<double>(nodes));
  }
  return simulated_ ? std::min(minimum, max_simulated_bytes / engine_.size()) : minimum;
}

// Uses at most half of the free memory, for two vectors and up to two rounds of received messages.
void BenchmarkProgram::choose_buffers() {
  std::size_t bytes = settings_.min_bytes;
  while (bytes * 4 <= settings_.max_bytes && 4.0 * static_cast<double>(bytes * 4) <= free_bytes() / 2) {
    bytes *= 4;
  }
  // Space the buffers an odd number of cache lines apart, like a node's buffers.
  const std::size_t stride = (bytes / 64 | 1) * 64 + 64;
  const auto memory = engine_.memory(2 * stride);
  const auto buffer = [&](std::size_t at) {
    return Buffer{reinterpret_cast<float*>(memory.data() + at), element_count(bytes)};
  };
  buffers_ = {buffer(0), buffer(stride)};
  engine_.ops().fill(buffers_.x, static_cast<float>(engine_.rank() + 1));
  engine_.ops().fill(buffers_.mixed, 0);
}

void BenchmarkProgram::add_edges() {
  for (int from = 0; from < engine_.size() && settings_.edges; ++from) {
    for (int to = 0; to < engine_.size(); ++to) {
      if (from == to) continue;
      Benchmark& benchmark = benchmarks_.emplace_back();
      benchmark.edge = {from, to};
      benchmark.rounds = std::make_unique<EdgeRounds>(engine_, buffers_, *benchmark.edge);
      benchmark.sizes = {sizeof(float)};
      const std::size_t upper =
          std::min({max_edge_bytes, settings_.max_bytes, buffers_.x.size * sizeof(float)});
      for (std::size_t bytes = min_edge_bytes; bytes <= upper; bytes *= 4) benchmark.sizes.push_back(bytes);
      benchmark.iterations = std::min(settings_.iterations, edge_iterations);
      benchmark.seconds = std::min(settings_.seconds, edge_s);
    }
  }
}

// Adds a gossip benchmark, or an all-reduce benchmark if `graph` is null.
void BenchmarkProgram::add_operation(const std::string& name, std::unique_ptr<const Graph> graph) {
  const double n = engine_.size();
  const TrafficPattern pattern =
      graph ? traffic_pattern(*graph, engine_.size()) : TrafficPattern{2 * (n - 1) / n, 1};
  Benchmark& benchmark = benchmarks_.emplace_back();
  benchmark.rounds = graph ? gossip_rounds(engine_, buffers_, *graph) : average_rounds(engine_, buffers_);
  benchmark.graph = std::move(graph);
  benchmark.iterations = settings_.iterations;
  benchmark.seconds = settings_.seconds;
  benchmark.measured = {name, pattern.messages, {}};
  choose_sizes(benchmark, pattern.peers);
}

// An unsupported topology is an error only if the user named it.
void BenchmarkProgram::add_topologies() {
  const bool all = settings_.topologies.empty();
  for (const std::string& name : all ? default_topologies() : settings_.topologies) {
    if (name == "none") continue;
    const auto topology = topologies().make(name);
    const auto rejection = topology->validate(engine_.size());
    if (rejection && !all) fail("bench: {}", *rejection);
    if (rejection) {
      notes_.push_back(*rejection);
    } else if (engine_.size() > 1) {
      add_operation(name, topology->build(engine_.size()));
    }
  }
}

void BenchmarkProgram::choose_sizes(Benchmark& benchmark, std::size_t peers) const {
  const double available = free_bytes() / 2 - 2.0 * static_cast<double>(buffers_.x.size * sizeof(float));
  for (std::size_t bytes = settings_.min_bytes; bytes <= settings_.max_bytes; bytes *= 4) {
    const bool fits =
        2.0 * static_cast<double>(peers * bytes) <= available && element_count(bytes) <= buffers_.x.size;
    if (!fits && !benchmark.sizes.empty()) {
      benchmark.measured.skip_reason = fmt::format("buffers of {} bytes do not fit in memory", bytes);
      return;
    }
    benchmark.sizes.push_back(bytes);
  }
}

void BenchmarkProgram::begin_size() {
  batch_ = simulated_ ? 0 : first_warmup_batch;
  repeats_ = simulated_ ? benchmark().iterations : 1;  // simulation needs no warm-up, but rounds may differ
  elapsed_s_ = 0;
  times_.clear();
  begin_batch();
}

void BenchmarkProgram::begin_batch() {
  stage_ = Stage::run_phase;
  done_ = 0;
  phase_ = 0;
  batch_start_s_ = engine_.now();
}

// The last phase of a round also runs the first phase of the next.
void BenchmarkProgram::run_phase() {
  Rounds& rounds = *benchmark().rounds;
  const std::size_t size = element_count(benchmark().sizes[size_]);
  rounds.run_phase(phase_++, step_, size);
  if (phase_ < rounds.phases()) return;
  step_ += steps_per_round;
  ++done_;
  phase_ = 0;
  if (done_ == repeats_) return share_timings();
  rounds.run_phase(phase_++, step_, size);
}

// Uses a channel that advances simulated time, so that all clocks agree when the next batch begins.
void BenchmarkProgram::share_timings() {
  std::fill(durations_.begin(), durations_.end(), 0.0);
  durations_[static_cast<std::size_t>(engine_.rank())] = engine_.now() - batch_start_s_;
  request_ = engine_.all_reduce({Channel::schedule, step_, {}, durations_, {0, 1, engine_.size()}});
  stage_ = Stage::finish_batch;
}

// Returns false once all measurements are done.
bool BenchmarkProgram::finish_batch() {
  request_.finish();
  benchmark().rounds->finish();
  const double longest = *std::max_element(durations_.begin(), durations_.end());
  record_batch(longest / static_cast<double>(repeats_));
  if (!measured_enough()) {
    begin_batch();
    return true;
  }
  if (next_size()) {
    begin_size();
    return true;
  }
  if (result_ != nullptr) store_results();
  return false;
}

void BenchmarkProgram::record_batch(double seconds) {
  elapsed_s_ += seconds * static_cast<double>(repeats_);
  if (batch_ >= 0) times_.push_back(seconds);
  if (++batch_ != 0) return;
  const double wanted = seconds > 0 ? std::ceil(batch_s / seconds) : 1;
  repeats_ = std::clamp(static_cast<long>(std::min(wanted, 1e6)), 1L, max_repeats);
}

bool BenchmarkProgram::measured_enough() const {
  const auto batches = static_cast<int>(times_.size());
  const Benchmark& current = benchmarks_[current_];
  return simulated_ || batches >= current.iterations ||
         (batches >= min_batches && elapsed_s_ >= current.seconds);
}

// Records the current size and advances to the next size or benchmark. Returns false after the last one.
bool BenchmarkProgram::next_size() {
  Benchmark& current = benchmark();
  const double median_s = median(times_);
  current.measured.sizes.push_back({current.sizes[size_], median_s, static_cast<int>(times_.size())});
  ++size_;
  if (size_ < current.sizes.size() && !simulated_ && min_batches * growth * median_s > current.seconds) {
    current.measured.skip_reason =
        fmt::format("buffers of {} bytes take more than {:g} s", current.sizes[size_], current.seconds);
    size_ = current.sizes.size();
  }
  if (size_ < current.sizes.size()) return true;
  current.rounds.reset();
  size_ = 0;
  return ++current_ < benchmarks_.size();
}

void BenchmarkProgram::store_results() {
  for (const HostInfo& item : hosts_) result_->hosts.emplace_back(item.host);
  result_->notes = notes_;
  for (const Benchmark& item : benchmarks_) {
    if (item.edge) {
      result_->edges.push_back(edge_cost(*item.edge, item.measured.sizes));
    } else {
      result_->operations.push_back(item.measured);
    }
  }
}

std::vector<ConfigEntry> config_entries(const NetworkBenchmarkSettings& settings) {
  return {{"version", TACIT_VERSION},
          {"command", "bench net"},
          {"sizes", fmt::format("{}..{}", settings.min_bytes, settings.max_bytes)},
          {"iterations", std::to_string(settings.iterations)},
          {"seconds", fmt::format("{}", settings.seconds)},
          {"topology", fmt::format("{}", fmt::join(settings.topologies, " "))}};
}

}  // namespace

std::unique_ptr<Rounds> average_rounds(Engine& engine, const BufferPair& buffers) {
  return std::make_unique<AverageRounds>(engine, buffers);
}

std::unique_ptr<Rounds> gossip_rounds(Engine& engine, const BufferPair& buffers, const Graph& graph) {
  return std::make_unique<GossipRounds>(engine, buffers, graph);
}

// Weights by 1 / time^2 so that small sizes count as much as large ones.
LinearCost fit(const std::vector<SizeCost>& sizes) {
  double sum_w = 0, sum_x = 0, sum_xx = 0, sum_y = 0, sum_xy = 0;
  for (const SizeCost& size : sizes) {
    if (size.time_s <= 0) continue;
    const auto bytes = static_cast<double>(size.bytes);
    const double weight = 1 / (size.time_s * size.time_s);
    sum_w += weight;
    sum_x += weight * bytes;
    sum_xx += weight * bytes * bytes;
    sum_y += weight * size.time_s;
    sum_xy += weight * bytes * size.time_s;
  }
  const double determinant = sum_w * sum_xx - sum_x * sum_x;
  if (sizes.size() < 2 || !(determinant > 0)) return {sum_w > 0 ? sum_y / sum_w : 0, 0};
  const LinearCost line{(sum_y * sum_xx - sum_xy * sum_x) / determinant,
                        (sum_xy * sum_w - sum_y * sum_x) / determinant};
  if (line.alpha_s < 0) return {0, sum_xy / sum_xx};
  if (line.beta_s_per_byte < 0) return {sum_y / sum_w, 0};
  return line;
}

NetworkProfile benchmark_network(Backend& backend, const NetworkBenchmarkSettings& settings) {
  if (settings.min_bytes < sizeof(float) || settings.min_bytes > settings.max_bytes) {
    fail("bench net: sizes must be ascending and at least 4 bytes, got {}..{}", settings.min_bytes,
         settings.max_bytes);
  }
  const auto begin = std::chrono::steady_clock::now();
  backend.rendezvous(config_entries(settings));
  NetworkProfile measured;
  backend.run([&](Engine& engine) -> std::unique_ptr<NodeProgram> {
    return std::make_unique<BenchmarkProgram>(engine, settings, backend.simulated(),
                                              engine.rank() == 0 ? &measured : nullptr);
  });
  measured.elapsed_s = std::chrono::duration<double>(std::chrono::steady_clock::now() - begin).count();
  return measured;
}

}  // namespace tacit
