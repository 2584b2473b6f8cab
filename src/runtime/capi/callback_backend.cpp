#include "capi/callback_backend.h"

#include <array>
#include <chrono>
#include <set>
#include <sstream>

#include "backends/arena.h"
#include "backends/tcp/messages.h"
#include "base/error.h"
#include "base/system.h"
#include "capi/callback_rounds.h"

namespace tacit {
namespace {

class CallbackEngine final : public Engine {
 public:
  CallbackEngine(NetworkCallbacks& network, const Ops& ops)
      : network_(network), ops_(ops), arena_(ops, 1), workspace_(host_ops(), 1), inboxes_(ops) {
    for (std::size_t id = 0; id < rounds_.size(); ++id) {
      rounds_[id] = std::make_unique<Round>(network, ops, inboxes_, static_cast<int>(id));
    }
  }

  int rank() const override { return network_.rank(); }
  int size() const override { return network_.size(); }
  const Ops& ops() const override { return ops_; }
  std::span<std::byte> memory(std::size_t bytes) override { return arena_.allocate(bytes); }
  std::span<std::byte> scratch(std::size_t bytes) override { return arena_.allocate(bytes); }
  std::span<std::byte> workspace(std::size_t bytes) override { return workspace_.allocate(bytes); }

  Request exchange(const Exchange& exchange) override {
    traffic_.count(exchange);
    const int id = ids_.next(exchange.channel);
    round(id).averages = false;
    round(id).exchange.open(exchange);
    return {this, id};
  }
  Request all_reduce(const AllReduceOp& operation) override {
    traffic_.count(operation);
    const int id = ids_.next(operation.channel);
    round(id).averages = true;
    round(id).all_reduce.open(operation, now());
    return {this, id};
  }

  // The phases of an all-reduce take equally long. The first phase of an exchange sends only sizes.
  void advance(Channel channel, double elapsed) override {
    const double begin_s = now();
    Round& last = round(ids_.last(channel));
    if (!last.averages) last.exchange.post_payloads();
    if (last.averages && elapsed >= 0.5) last.all_reduce.post_all_gather();
    traffic_.waited_s += now() - begin_s;
  }

  bool sends_copies() const override { return true; }
  bool has_async_progress() const override { return network_.can_poll() && network_.can_all_reduce(); }
  bool overlaps_rounds() const override { return network_.can_poll(); }
  void begin_compute() override {}
  void end_compute(long /*step*/) override {}
  double now() const override {
    return std::chrono::duration<double>(std::chrono::steady_clock::now() - begin_).count();
  }
  const Traffic& traffic() const override { return traffic_; }

  // Each round uses two tags. Tags from this value on are free.
  static constexpr int first_free_tag = 4 * static_cast<int>(channels);

 private:
  // Each channel has at most two open rounds. Waiting for a round also completes its sends.
  struct Round {
    Round(NetworkCallbacks& network, const Ops& ops, ReceiveBufferPool& inboxes, int id)
        : exchange(network, inboxes, 2 * id), all_reduce(network, ops, inboxes, 2 * id) {}

    bool averages = false;
    double last_arrival_s = 0;
    CallbackExchange exchange;
    CallbackAllReduce all_reduce;
  };

  [[nodiscard]] Round& round(int id) const { return *rounds_[static_cast<std::size_t>(id)]; }
  std::span<const Message> wait(int id) override {
    const double begin_s = now();
    std::span<const Message> messages;
    if (round(id).averages) {
      round(id).last_arrival_s = round(id).all_reduce.wait();
    } else {
      messages = round(id).exchange.wait();
    }
    traffic_.waited_s += now() - begin_s;
    return messages;
  }
  double last_arrival_s(int id) const override { return round(id).last_arrival_s; }
  double received_s(int id) const override {
    return now() - (network_.can_poll() ? network_.poll(2 * id) : 0);
  }
  bool is_complete(int id) const override { return round(id).averages && round(id).all_reduce.is_complete(); }
  void release(int id) override { round(id).exchange.release(); }
  void wait_sent(int /*id*/) override {}

  NetworkCallbacks& network_;
  const Ops& ops_;
  const std::chrono::steady_clock::time_point begin_ = std::chrono::steady_clock::now();
  Traffic traffic_;
  Arena arena_, workspace_;
  ReceiveBufferPool inboxes_;
  std::array<std::unique_ptr<Round>, RoundIds::count> rounds_;
  RoundIds ids_;
};

// Returns 'y' for each rank that is the first on its host, and 'n' for the others.
std::string first_on_host_flags(const std::vector<tcp::RankInfo>& ranks) {
  std::set<std::string> hosts;
  std::string firsts;
  for (const tcp::RankInfo& entry : ranks) firsts += hosts.insert(entry.member.host).second ? 'y' : 'n';
  return firsts;
}

}  // namespace

CallbackBackend::CallbackBackend(const tacit_network& network, const tacit_device* device)
    : network_(network) {
  for (int rank = 1; rank < nodes(); ++rank) others_.push_back(rank);
  if (device != nullptr) device_.emplace(*device);
}

std::vector<std::string> CallbackBackend::exchange_text(const std::string& text, const std::vector<int>& to,
                                                        const std::vector<int>& from) {
  constexpr int lengths = CallbackEngine::first_free_tag, texts = lengths + 1;
  const std::uint64_t size = text.size();
  std::vector<std::uint64_t> sizes(from.size());
  std::vector<std::string> received(from.size());
  for (const int peer : to) network_.send(peer, std::as_bytes(std::span(&size, 1)));
  for (std::size_t k = 0; k < from.size(); ++k)
    network_.receive(from[k], std::as_writable_bytes(std::span(&sizes[k], 1)));
  network_.post(lengths);
  network_.wait(lengths);
  for (const int peer : to) network_.send(peer, std::as_bytes(std::span(text)));
  for (std::size_t k = 0; k < from.size(); ++k) {
    received[k].resize(sizes[k]);
    network_.receive(from[k], std::as_writable_bytes(std::span(received[k])));
  }
  network_.post(texts);
  network_.wait(texts);
  return received;
}

std::string CallbackBackend::broadcast(const std::string& text) {
  if (first_rank() != 0) return exchange_text("", {}, {0}).front();
  exchange_text(text, others_, {});
  return text;
}

void CallbackBackend::rendezvous(const std::vector<ConfigEntry>& entries) {
  const std::string own = tcp::pack(tcp::RankInfo{{host_name(), "", "", 0}, 0, entries, first_rank()});
  std::vector<tcp::RankInfo> ranks = {tcp::unpack<tcp::RankInfo>(own)};
  const auto received = first_rank() == 0 ? exchange_text("", {}, others_) : exchange_text(own, {0}, {});
  for (const std::string& entry : received) ranks.push_back(tcp::unpack<tcp::RankInfo>(entry));
  const std::string mismatch = broadcast(first_rank() == 0 ? tcp::config_mismatch(ranks).value_or("") : "");
  if (!mismatch.empty()) fail("{}", mismatch);
  writes_host_files_ = broadcast(first_on_host_flags(ranks))[static_cast<std::size_t>(first_rank())] == 'y';
}

// All ranks write to one store, so steps are published only a few times a second.
void CallbackBackend::publish_position(const Position& position) {
  constexpr double interval_s = 0.25;
  const bool is_urgent = published_.generation == 0 || position.ended;
  if (position == published_ || (!is_urgent && monotonic_seconds() < published_s_ + interval_s)) return;
  published_ = position;
  published_s_ = monotonic_seconds();
  network_.store(
      fmt::format("position/{}", first_rank()),
      fmt::format("{} {} {} {:d}", position.generation, position.steps, position.calls, position.ended));
}

Position CallbackBackend::position_of(int rank) {
  std::istringstream text(network_.lookup(fmt::format("position/{}", rank)));
  Position position;
  text >> position.generation >> position.steps >> position.calls >> position.ended;
  return text ? position : Position{};
}

Engine& CallbackBackend::open_engine() {
  engine_ = std::make_unique<CallbackEngine>(network_, device_ ? *device_ : host_ops());
  return *engine_;
}

void CallbackBackend::fail_engine(std::unique_ptr<NodeState> program, const std::exception& /*error*/) {
  failed_.emplace_back(std::move(engine_), std::move(program));
}

}  // namespace tacit
