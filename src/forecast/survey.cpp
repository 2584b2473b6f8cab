#include "forecast/survey.h"

#include <fmt/ranges.h>
#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <cmath>
#include <cstring>
#include <optional>

#include "base/error.h"
#include "session/host.h"
#include "runner/table.h"

namespace tacit {
namespace {

class AverageRounds final : public Rounds {
 public:
  AverageRounds(Engine& engine, const Pair& buffers) : engine_(engine), buffer_(buffers.x) {}

  void play(int phase, long step, std::size_t size) override {
    if (phase == 0) {
      request_ = engine_.mean({Channel::average, step, buffer_.part(0, size), {}, {0, 1, engine_.size()}});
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
  GossipRounds(Engine& engine, const Pair& buffers, const Graph& graph)
      : engine_(engine), graph_(graph), buffers_(buffers) {}

  void play(int phase, long step, std::size_t size) override {
    const Buffer x = buffers_.x.part(0, size);
    if (phase == 0) {
      graph_.at(round_++, engine_.rank(), peers_);
      request_ = engine_.exchange({Channel::gossip, step, {x, {}, {}}, peers_.to, peers_.from});
      return;
    }
    lent_.wait_sent();
    mix(x, buffers_.mixed.part(0, size));
    request_.release();
    lent_ = std::move(request_);
    std::swap(buffers_.x, buffers_.mixed);
  }

  void settle() override { lent_.wait_sent(); }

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
  Pair buffers_;
  long round_ = 0;
  Neighbours peers_;
  std::vector<Term> terms_;
  Request request_, lent_;
};

struct Edge {
  int from, to;
};

// Some numbers from one node to another, which looks at them and answers with one number: two exchanges.
// Nodes that are not concerned only count phases.
class EdgeRounds final : public Rounds {
 public:
  EdgeRounds(Engine& engine, const Pair& buffers, Edge edge)
      : engine_(engine),
        buffers_(buffers),
        ends_{edge.from, edge.to},
        sends_(engine.rank() == edge.from),
        concerned_(sends_ || engine.rank() == edge.to) {}

  int phases() const override { return 3; }

  void play(int phase, long step, std::size_t size) override {
    if (!concerned_) return;
    if (phase == 0) there_ = open(step, buffers_.x.part(0, size), sends_);
    if (phase == 1) {
      close(there_);
      answered_.wait_sent();
      back_ = open(step + 1, buffers_.mixed.part(0, 1), !sends_);
    }
    if (phase == 2) {
      close(back_);
      there_.wait_sent();
      answered_ = std::move(back_);
    }
  }

  void settle() override { answered_.wait_sent(); }

 private:
  Request open(long step, Buffer buffer, bool sends) {
    const std::span<const int> other(&ends_[sends_ ? 1 : 0], 1), nobody;
    return engine_.exchange(
        {Channel::gossip, step, {buffer, {}, {}}, sends ? other : nobody, sends ? nobody : other});
  }

  // Whoever receives looks at all of it, as in worlds where nothing else moves it.
  void close(Request& request) {
    for (const Message& message : request.wait()) finite_ = engine_.ops().finite(message.buffer) && finite_;
    request.release();
  }

  Engine& engine_;
  Pair buffers_;
  int ends_[2];
  bool sends_, concerned_;
  bool finite_ = true;
  Request there_, back_, answered_;
};

constexpr double batch_s = 2e-3;  // as long as a batch lasts, the ends of its rounds do not matter
constexpr long most_repeats = 1000;
constexpr int unmeasured = -2;  // batches in which connections are made and the time of a round is learnt
constexpr int fewest_batches = 3;
constexpr double most_simulated =
    2147483648;               // bytes; what is modelled is a line, larger vectors teach nothing
constexpr double growth = 4;  // of the time from one size to the next, at most
constexpr std::size_t first_of_edge = std::size_t{1} << 16, last_of_edge = std::size_t{1} << 26;
constexpr double edge_s = 0.2;  // of one size
constexpr int edge_iterations = 5;
constexpr long rounds_looked_at = 64;

std::size_t numbers_in(std::size_t bytes) {
  return bytes / sizeof(float);
}

// What a round is like.
struct Shape {
  double messages = 0;    // that the busiest node sends, on average over rounds
  std::size_t peers = 0;  // that a node hears at most
};

Shape shape_of(const Graph& graph, int nodes) {
  const long rounds = graph.period() > 0 ? std::min(graph.period(), rounds_looked_at) : rounds_looked_at;
  Shape shape;
  Neighbours peers;
  for (long round = 0; round < rounds; ++round) {
    std::size_t most = 0;
    for (int node = 0; node < nodes; ++node) {
      graph.at(round, node, peers);
      most = std::max(most, peers.to.size());
      shape.peers = std::max(shape.peers, peers.from.size());
    }
    shape.messages += static_cast<double>(most) / static_cast<double>(rounds);
  }
  return shape;
}

std::vector<std::string> plain_topologies() {
  const auto needs_one = [](const Parameter& parameter) { return parameter.fallback.empty(); };
  std::vector<std::string> names;
  for (const Item<Topology>& item : topologies().items()) {
    const auto parameters = Shelf<Topology>::parameters(item);
    if (std::none_of(parameters.begin(), parameters.end(), needs_one)) names.emplace_back(item.name);
  }
  return names;
}

EdgeCost edge_cost(const Edge& edge, const std::vector<SizeCost>& sizes) {
  const double there_and_back = sizes.front().time_s;
  const SizeCost& large = sizes.back();
  const double carrying_s = large.time_s - there_and_back;
  const double speed = carrying_s > 0 ? static_cast<double>(large.bytes) / carrying_s
                                      : std::numeric_limits<double>::quiet_NaN();
  return {edge.from, edge.to, there_and_back / 2, speed};
}

// What is measured, with sizes that grow until they take too long.
struct Subject {
  std::optional<Edge> edge;            // nothing: an operation of all nodes
  std::unique_ptr<const Graph> graph;  // of its gossip
  std::unique_ptr<Rounds> rounds;
  std::vector<std::size_t> sizes;  // in bytes
  int iterations = 10;
  double seconds = 1;  // of one size
  OperationCost found;
};

// Plays a survey on one node. Every node takes the same decisions, for all know how long each has taken.
class Surveyor final : public NodeProgram {
 public:
  // Tells what it has found at the end, where `told` is not null.
  Surveyor(Engine& engine, const SurveySettings& settings, bool simulated, Survey* told);

  bool advance() override;

 private:
  enum class Next : unsigned char { greet, meet, part, play, conclude };
  // What every node says of itself.
  struct Greeting {
    char host[64] = {};
    double free_bytes = 0;
  };

  void greet();
  void meet();
  [[nodiscard]] double free_bytes() const;  // of each node, where it is least
  void choose_buffers();
  void add_edges();
  void add_operation(const std::string& name, std::unique_ptr<const Graph> graph);
  void add_topologies();
  void choose_sizes(Subject& subject, std::size_t peers) const;

  [[nodiscard]] Subject& subject() { return subjects_[current_]; }
  void begin_size();
  void begin_batch();
  void play();
  void open_conclusion();
  bool conclude();
  void take(double seconds);
  [[nodiscard]] bool measured_enough() const;
  bool next_size();
  void tell();

  Engine& engine_;
  const SurveySettings& settings_;
  const bool simulated_;
  Survey* const told_;

  Next next_ = Next::greet;
  Greeting mine_;
  std::vector<int> others_;
  Request request_;
  std::vector<Greeting> greetings_;  // of all ranks
  std::vector<std::string> remarks_;
  Pair buffers_;
  std::vector<Subject> subjects_;

  std::size_t current_ = 0, size_ = 0;  // the subject and its size
  int batch_ = 0;                       // those below zero are not counted
  long repeats_ = 1, done_ = 0;         // rounds of a batch
  int phase_ = 0;                       // of a round
  long step_ = 0;
  double began_s_ = 0, spent_s_ = 0;
  std::vector<double> times_;
  std::vector<double> durations_;  // of each rank
};

Surveyor::Surveyor(Engine& engine, const SurveySettings& settings, bool simulated, Survey* told)
    : engine_(engine), settings_(settings), simulated_(simulated), told_(told) {
  for (int rank = 0; rank < engine.size(); ++rank) {
    if (rank != engine.rank()) others_.push_back(rank);
  }
  durations_.resize(static_cast<std::size_t>(engine.size()));
}

bool Surveyor::advance() {
  switch (next_) {
    case Next::greet:
      greet();
      next_ = Next::meet;
      return true;
    case Next::meet:
      meet();
      next_ = Next::part;
      return true;
    case Next::part:  // what was lent is back before another round needs its place
      request_.wait_sent();
      begin_size();
      break;
    case Next::play: break;
    case Next::conclude:
      if (!conclude()) return false;
      break;
  }
  play();
  return true;
}

void Surveyor::greet() {
  gethostname(mine_.host, sizeof mine_.host - 1);
  mine_.free_bytes = static_cast<double>(free_memory());
  const auto bytes = std::as_bytes(std::span(&mine_, 1));
  request_ = engine_.exchange({Channel::gossip, step_, {{}, bytes, {}}, others_, others_, bytes.size()});
  step_ += steps_of_round;
}

void Surveyor::meet() {
  greetings_.assign(static_cast<std::size_t>(engine_.size()), mine_);
  const std::span<const Message> heard = request_.wait();
  for (std::size_t k = 0; k < heard.size(); ++k) {
    std::memcpy(&greetings_[static_cast<std::size_t>(others_[k])], heard[k].bytes.data(), sizeof(Greeting));
  }
  request_.release();
  choose_buffers();
  add_edges();
  add_operation("mean", nullptr);
  add_topologies();
}

double Surveyor::free_bytes() const {
  double least = mine_.free_bytes;
  for (const Greeting& one : greetings_) {
    const auto nodes = std::count_if(greetings_.begin(), greetings_.end(), [&](const Greeting& other) {
      return std::strcmp(one.host, other.host) == 0;
    });
    least = std::min(least, one.free_bytes / static_cast<double>(nodes));
  }
  return simulated_ ? std::min(least, most_simulated / engine_.size()) : least;
}

// Half of what is free may be taken: two vectors, and what is received, of which there may be two rounds.
void Surveyor::choose_buffers() {
  std::size_t bytes = settings_.smallest;
  while (bytes * 4 <= settings_.largest && 4.0 * static_cast<double>(bytes * 4) <= free_bytes() / 2) {
    bytes *= 4;
  }
  // As vectors of a node lie: an odd number of cache lines apart.
  const std::size_t stride = (bytes / 64 | 1) * 64 + 64;
  const auto memory = engine_.memory(2 * stride);
  const auto buffer = [&](std::size_t at) {
    return Buffer{reinterpret_cast<float*>(memory.data() + at), numbers_in(bytes)};
  };
  buffers_ = {buffer(0), buffer(stride)};
  engine_.ops().fill(buffers_.x, static_cast<float>(engine_.rank() + 1));
  engine_.ops().fill(buffers_.mixed, 0);
}

void Surveyor::add_edges() {
  for (int from = 0; from < engine_.size() && settings_.edges; ++from) {
    for (int to = 0; to < engine_.size(); ++to) {
      if (from == to) continue;
      Subject& subject = subjects_.emplace_back();
      subject.edge = {from, to};
      subject.rounds = std::make_unique<EdgeRounds>(engine_, buffers_, *subject.edge);
      subject.sizes = {sizeof(float)};
      const std::size_t most = std::min({last_of_edge, settings_.largest, buffers_.x.size * sizeof(float)});
      for (std::size_t bytes = first_of_edge; bytes <= most; bytes *= 4) subject.sizes.push_back(bytes);
      subject.iterations = std::min(settings_.iterations, edge_iterations);
      subject.seconds = std::min(settings_.seconds, edge_s);
    }
  }
}

// An average, or gossip where there is a graph.
void Surveyor::add_operation(const std::string& name, std::unique_ptr<const Graph> graph) {
  const double n = engine_.size();
  const Shape shape = graph ? shape_of(*graph, engine_.size()) : Shape{2 * (n - 1) / n, 1};
  Subject& subject = subjects_.emplace_back();
  subject.rounds = graph ? gossip_rounds(engine_, buffers_, *graph) : average_rounds(engine_, buffers_);
  subject.graph = std::move(graph);
  subject.iterations = settings_.iterations;
  subject.seconds = settings_.seconds;
  subject.found = {name, shape.messages, {}};
  choose_sizes(subject, shape.peers);
}

// Of those named by the user, one that cannot be is an error.
void Surveyor::add_topologies() {
  const bool all = settings_.topologies.empty();
  for (const std::string& name : all ? plain_topologies() : settings_.topologies) {
    if (name == "none") continue;
    const auto topology = topologies().make(name);
    const auto refusal = topology->refuses(engine_.size());
    if (refusal && !all) fail("bench: {}", *refusal);
    if (refusal) {
      remarks_.push_back(*refusal);
    } else if (engine_.size() > 1) {
      add_operation(name, topology->on(engine_.size()));
    }
  }
}

void Surveyor::choose_sizes(Subject& subject, std::size_t peers) const {
  const double room = free_bytes() / 2 - 2.0 * static_cast<double>(buffers_.x.size * sizeof(float));
  for (std::size_t bytes = settings_.smallest; bytes <= settings_.largest; bytes *= 4) {
    const bool fits =
        2.0 * static_cast<double>(peers * bytes) <= room && numbers_in(bytes) <= buffers_.x.size;
    if (!fits && !subject.sizes.empty()) {
      subject.found.left_out = fmt::format("buffers of {} bytes do not fit into the memory", bytes);
      return;
    }
    subject.sizes.push_back(bytes);
  }
}

void Surveyor::begin_size() {
  batch_ = simulated_ ? 0 : unmeasured;
  repeats_ = simulated_ ? subject().iterations : 1;  // modelled time is exact at once, but rounds may differ
  spent_s_ = 0;
  times_.clear();
  begin_batch();
}

void Surveyor::begin_batch() {
  next_ = Next::play;
  done_ = 0;
  phase_ = 0;
  began_s_ = engine_.now();
}

// The last phase of a round is the first of the next.
void Surveyor::play() {
  Rounds& rounds = *subject().rounds;
  const std::size_t size = numbers_in(subject().sizes[size_]);
  rounds.play(phase_++, step_, size);
  if (phase_ < rounds.phases()) return;
  step_ += steps_of_round;
  ++done_;
  phase_ = 0;
  if (done_ == repeats_) return open_conclusion();
  rounds.play(phase_++, step_, size);
}

// Not a channel that is free of charge: a modelled clock is to be the same on all nodes when a batch begins.
void Surveyor::open_conclusion() {
  std::fill(durations_.begin(), durations_.end(), 0.0);
  durations_[static_cast<std::size_t>(engine_.rank())] = engine_.now() - began_s_;
  request_ = engine_.mean({Channel::agreement, step_, {}, durations_, {0, 1, engine_.size()}});
  next_ = Next::conclude;
}

// False once all is measured.
bool Surveyor::conclude() {
  request_.finish();
  subject().rounds->settle();
  const double longest = *std::max_element(durations_.begin(), durations_.end());
  take(longest / static_cast<double>(repeats_));
  if (!measured_enough()) {
    begin_batch();
    return true;
  }
  if (next_size()) {
    begin_size();
    return true;
  }
  if (told_ != nullptr) tell();
  return false;
}

void Surveyor::take(double seconds) {
  spent_s_ += seconds * static_cast<double>(repeats_);
  if (batch_ >= 0) times_.push_back(seconds);
  if (++batch_ != 0) return;
  const double wanted = seconds > 0 ? std::ceil(batch_s / seconds) : 1;
  repeats_ = std::clamp(static_cast<long>(std::min(wanted, 1e6)), 1L, most_repeats);
}

bool Surveyor::measured_enough() const {
  const auto batches = static_cast<int>(times_.size());
  const Subject& current = subjects_[current_];
  return simulated_ || batches >= current.iterations ||
         (batches >= fewest_batches && spent_s_ >= current.seconds);
}

// Keeps what is known of this size and goes on to the next, or to the next subject. False after the last.
bool Surveyor::next_size() {
  Subject& now = subject();
  const double typical_s = median(times_);
  now.found.sizes.push_back({now.sizes[size_], typical_s, static_cast<int>(times_.size())});
  ++size_;
  if (size_ < now.sizes.size() && !simulated_ && fewest_batches * growth * typical_s > now.seconds) {
    now.found.left_out =
        fmt::format("buffers of {} bytes take more than {:g} s", now.sizes[size_], now.seconds);
    size_ = now.sizes.size();
  }
  if (size_ < now.sizes.size()) return true;
  now.rounds.reset();
  size_ = 0;
  return ++current_ < subjects_.size();
}

void Surveyor::tell() {
  for (const Greeting& one : greetings_) told_->hosts.emplace_back(one.host);
  told_->remarks = remarks_;
  for (const Subject& one : subjects_) {
    if (one.edge) {
      told_->edges.push_back(edge_cost(*one.edge, one.found.sizes));
    } else {
      told_->operations.push_back(one.found);
    }
  }
}

std::vector<Fact> facts_of(const SurveySettings& settings) {
  return {{"version", TACIT_VERSION},
          {"command", "bench net"},
          {"sizes", fmt::format("{}..{}", settings.smallest, settings.largest)},
          {"iterations", std::to_string(settings.iterations)},
          {"seconds", fmt::format("{}", settings.seconds)},
          {"topology", fmt::format("{}", fmt::join(settings.topologies, " "))}};
}

}  // namespace

std::unique_ptr<Rounds> average_rounds(Engine& engine, const Pair& buffers) {
  return std::make_unique<AverageRounds>(engine, buffers);
}

std::unique_ptr<Rounds> gossip_rounds(Engine& engine, const Pair& buffers, const Graph& graph) {
  return std::make_unique<GossipRounds>(engine, buffers, graph);
}

// Weighted by 1 / time^2, so that small sizes count as much as large ones.
LinearCost fit(const std::vector<SizeCost>& sizes) {
  double ones = 0, firsts = 0, seconds = 0, times = 0, products = 0;
  for (const SizeCost& size : sizes) {
    if (size.time_s <= 0) continue;
    const auto bytes = static_cast<double>(size.bytes);
    const double weight = 1 / (size.time_s * size.time_s);
    ones += weight;
    firsts += weight * bytes;
    seconds += weight * bytes * bytes;
    times += weight * size.time_s;
    products += weight * bytes * size.time_s;
  }
  const double determinant = ones * seconds - firsts * firsts;
  if (sizes.size() < 2 || !(determinant > 0)) return {ones > 0 ? times / ones : 0, 0};
  const LinearCost line{(times * seconds - products * firsts) / determinant,
                        (products * ones - times * firsts) / determinant};
  if (line.alpha_s < 0) return {0, products / seconds};
  if (line.beta_s_per_byte < 0) return {times / ones, 0};
  return line;
}

Survey survey(World& world, const SurveySettings& settings) {
  if (settings.smallest < sizeof(float) || settings.smallest > settings.largest) {
    fail("bench net: sizes must be at least 4 bytes and grow, got {}..{}", settings.smallest,
         settings.largest);
  }
  const auto begin = std::chrono::steady_clock::now();
  world.meet(facts_of(settings));
  Survey found;
  world.run([&](Engine& engine) -> std::unique_ptr<NodeProgram> {
    return std::make_unique<Surveyor>(engine, settings, world.simulated(),
                                      engine.rank() == 0 ? &found : nullptr);
  });
  found.took_s = std::chrono::duration<double>(std::chrono::steady_clock::now() - begin).count();
  return found;
}

}  // namespace tacit
