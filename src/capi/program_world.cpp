#include "capi/program_world.h"

#include <array>
#include <chrono>
#include <set>
#include <sstream>

#include "base/error.h"
#include "base/system.h"
#include "capi/posted_rounds.h"
#include "world/arena.h"
#include "world/tcp/messages.h"

namespace tacit {
namespace {

class ProgramEngine final : public Engine {
 public:
  ProgramEngine(Post& post, const Ops& ops)
      : post_(post), ops_(ops), arena_(ops, 1), workspace_(host_ops(), 1), inboxes_(ops) {
    for (std::size_t id = 0; id < rounds_.size(); ++id) {
      rounds_[id] = std::make_unique<Round>(post, ops, inboxes_, static_cast<int>(id));
    }
  }

  int rank() const override { return post_.rank(); }
  int size() const override { return post_.size(); }
  const Ops& ops() const override { return ops_; }
  std::span<std::byte> memory(std::size_t bytes) override { return arena_.memory(bytes); }
  std::span<std::byte> scratch(std::size_t bytes) override { return arena_.memory(bytes); }
  std::span<std::byte> workspace(std::size_t bytes) override { return workspace_.memory(bytes); }

  Request exchange(const Exchange& exchange) override {
    traffic_.count(exchange);
    const int id = ids_.next(exchange.channel);
    round(id).averages = false;
    round(id).exchange.open(exchange);
    return {this, id};
  }
  Request mean(const Mean& mean) override {
    traffic_.count(mean);
    const int id = ids_.next(mean.channel);
    round(id).averages = true;
    round(id).mean.open(mean, now());
    return {this, id};
  }

  bool sends_copies() const override { return true; }
  void computing() override {}
  void computed(long /*step*/) override {}
  double now() const override {
    return std::chrono::duration<double>(std::chrono::steady_clock::now() - begin_).count();
  }
  const Traffic& traffic() const override { return traffic_; }

  // Each round uses two tags. Tags from this value on are free.
  static constexpr int numbers = 4 * static_cast<int>(channels);

 private:
  // Each channel has at most two open rounds. Waiting for a round also completes its sends.
  struct Round {
    Round(Post& post, const Ops& ops, Inboxes& inboxes, int id)
        : exchange(post, inboxes, 2 * id), mean(post, ops, inboxes, 2 * id) {}

    bool averages = false;
    double last_came_s = 0;
    PostedExchange exchange;
    PostedMean mean;
  };

  [[nodiscard]] Round& round(int id) const { return *rounds_[static_cast<std::size_t>(id)]; }
  std::span<const Message> wait(int id) override {
    const double begin_s = now();
    std::span<const Message> messages;
    if (round(id).averages) {
      round(id).last_came_s = round(id).mean.wait();
    } else {
      messages = round(id).exchange.wait();
    }
    traffic_.waited_s += now() - begin_s;
    return messages;
  }
  double last_came_s(int id) const override { return round(id).last_came_s; }
  void release(int id) override { round(id).exchange.release(); }
  void wait_sent(int /*id*/) override {}

  Post& post_;
  const Ops& ops_;
  const std::chrono::steady_clock::time_point begin_ = std::chrono::steady_clock::now();
  Traffic traffic_;
  Arena arena_, workspace_;
  Inboxes inboxes_;
  std::array<std::unique_ptr<Round>, RoundIds::count> rounds_;
  RoundIds ids_;
};

// Returns 'y' for each rank that is the first on its host, and 'n' for the others.
std::string firsts_of(const std::vector<tcp::Introduction>& ranks) {
  std::set<std::string> hosts;
  std::string firsts;
  for (const tcp::Introduction& one : ranks) firsts += hosts.insert(one.member.host).second ? 'y' : 'n';
  return firsts;
}

}  // namespace

ProgramWorld::ProgramWorld(const tacit_network& network, const tacit_device* device) : post_(network) {
  for (int rank = 1; rank < nodes(); ++rank) others_.push_back(rank);
  if (device != nullptr) device_.emplace(*device);
}

std::vector<std::string> ProgramWorld::pass(const std::string& text, const std::vector<int>& to,
                                            const std::vector<int>& from) {
  constexpr int lengths = ProgramEngine::numbers, texts = lengths + 1;
  const std::uint64_t size = text.size();
  std::vector<std::uint64_t> sizes(from.size());
  std::vector<std::string> heard(from.size());
  for (const int peer : to) post_.send(peer, std::as_bytes(std::span(&size, 1)));
  for (std::size_t k = 0; k < from.size(); ++k)
    post_.receive(from[k], std::as_writable_bytes(std::span(&sizes[k], 1)));
  post_.go(lengths);
  post_.wait(lengths);
  for (const int peer : to) post_.send(peer, std::as_bytes(std::span(text)));
  for (std::size_t k = 0; k < from.size(); ++k) {
    heard[k].resize(sizes[k]);
    post_.receive(from[k], std::as_writable_bytes(std::span(heard[k])));
  }
  post_.go(texts);
  post_.wait(texts);
  return heard;
}

std::string ProgramWorld::broadcast(const std::string& text) {
  if (first() != 0) return pass("", {}, {0}).front();
  pass(text, others_, {});
  return text;
}

void ProgramWorld::meet(const std::vector<Fact>& facts) {
  const std::string mine = tcp::pack(tcp::Introduction{{host_name(), "", "", 0}, 0, facts});
  std::vector<tcp::Introduction> ranks = {tcp::unpack<tcp::Introduction>(mine)};
  const auto heard = first() == 0 ? pass("", {}, others_) : pass(mine, {0}, {});
  for (const std::string& one : heard) ranks.push_back(tcp::unpack<tcp::Introduction>(one));
  const std::string complaint = broadcast(first() == 0 ? tcp::difference(ranks).value_or("") : "");
  if (!complaint.empty()) fail("{}", complaint);
  keeps_files_ = broadcast(firsts_of(ranks))[static_cast<std::size_t>(first())] == 'y';
}

// All ranks write to one store, so steps are published only a few times a second.
void ProgramWorld::publish_position(const Position& position) {
  constexpr double interval_s = 0.25;
  const bool is_urgent = published_.generation == 0 || position.ended;
  if (position == published_ || (!is_urgent && seconds_now() < published_s_ + interval_s)) return;
  published_ = position;
  published_s_ = seconds_now();
  post_.store(
      fmt::format("position/{}", first()),
      fmt::format("{} {} {} {:d}", position.generation, position.steps, position.calls, position.ended));
}

Position ProgramWorld::position_of(int rank) {
  std::istringstream text(post_.lookup(fmt::format("position/{}", rank)));
  Position position;
  text >> position.generation >> position.steps >> position.calls >> position.ended;
  return text ? position : Position{};
}

Engine& ProgramWorld::open_engine() {
  engine_ = std::make_unique<ProgramEngine>(post_, device_ ? *device_ : host_ops());
  return *engine_;
}

void ProgramWorld::fail_engine(std::unique_ptr<NodeProgram> program, const std::exception& /*error*/) {
  failed_.emplace_back(std::move(engine_), std::move(program));
}

}  // namespace tacit
