#include "capi/callback_backend.h"

#include <unistd.h>

#include "backends/process_backend.h"
#include "backends/process_engine.h"
#include "backends/tcp/messages.h"
#include "base/error.h"
#include "base/system.h"
#include "capi/callback_transport.h"

namespace tacit {
namespace {

class CallbackBackend final : public ProcessBackend, public PositionStore {
 public:
  CallbackBackend(const tacit_network& network, double timeout_s)
      : context_{network.rank, network.size, timeout_s, {}, false, [this] { poll(); }}, transport_(network) {}

  int nodes() const override { return context_.size; }
  int first_rank() const override { return context_.rank; }
  bool writes_host_files() const override {
    const Member& own = transport_.member(first_rank());
    return &*std::ranges::find(transport_.members, own.host, &Member::host) == &own;
  }

  void rendezvous(const std::vector<ConfigEntry>& entries) override {
    const tcp::RankInfo own{{host_name(), "", "", getpid()}, 0, entries, first_rank()};
    std::vector<tcp::RankInfo> ranks;
    transport_.members.clear();
    for (const std::string& text : all_gather(tcp::pack(own)))
      transport_.members.push_back(ranks.emplace_back(tcp::unpack<tcp::RankInfo>(text)).member);
    if (const auto mismatch = tcp::config_mismatch(ranks)) fail("{}", *mismatch);
  }
  std::string broadcast(const std::string& text) override { return all_gather(text).front(); }

  Engine& open_engine() override {
    context_.begin = std::chrono::steady_clock::now();
    return engine_.emplace(transport_, context_);
  }
  void close_engine() override {
    all_gather("");
    engine_.reset();
  }
  void interrupt(const std::string& reason) override { transport_.abort(reason); }

  // Each position goes to all ranks, so steps are published only a few times a second.
  void publish_position(const Position& position) override {
    constexpr double interval_s = 0.25;
    if (position == published_ || (!position.ended && monotonic_seconds() < published_s_ + interval_s))
      return;
    published_ = position;
    published_s_ = monotonic_seconds();
    transport_.send_position(position);
  }
  Position position_of(int rank) override { return transport_.position_of(rank); }

 private:
  void fail_engine(std::unique_ptr<NodeState> program, const std::exception& error) override {
    transport_.abort(error.what());
    transport_.attach(nullptr);
    program = nullptr;
    engine_.reset();
  }

  std::vector<std::string> all_gather(const std::string& own) {
    transport_.send_text(own);
    std::vector<std::string> texts;
    for (int rank = 0; rank < nodes(); ++rank) {
      const auto receive = [&](double seconds) {
        const auto text = rank == first_rank() ? own : transport_.receive_text(rank, seconds);
        if (text) texts.push_back(*text);
        return text.has_value();
      };
      if (wait_and_poll(context_.timeout_s, context_.poll, receive)) continue;
      const std::string reason =
          fmt::format("timed out after {} s waiting for rank {}", context_.timeout_s, rank);
      transport_.abort(reason);
      throw Error(reason, ErrorKind::timeout);
    }
    return texts;
  }

  RankContext context_;
  CallbackTransport transport_;
  std::optional<ProcessEngine> engine_;
  Position published_;
  double published_s_ = 0;
};

}  // namespace

std::unique_ptr<Backend> make_callback_backend(const tacit_network& network, double timeout_s) {
  if (network.send == nullptr || network.receive == nullptr || network.abort == nullptr)
    fail("tacit_network: send, receive and abort must not be null");
  if (network.rank < 0 || network.rank >= network.size)
    fail("tacit_network: rank {} is out of range for size {}", network.rank, network.size);
  return std::make_unique<CallbackBackend>(network, timeout_s);
}

}  // namespace tacit
