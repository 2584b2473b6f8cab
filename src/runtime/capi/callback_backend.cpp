#include "capi/callback_backend.h"

#include <unistd.h>

#include "backends/tcp/messages.h"
#include "base/error.h"
#include "base/system.h"

namespace tacit {

CallbackBackend::CallbackBackend(double timeout_s)
    : context_{0, 1, timeout_s, {}, false, [this] { poll(); }} {}

CallbackBackend::CallbackBackend(const tacit_network& network, double timeout_s)
    : CallbackBackend(timeout_s) {
  if (network.send == nullptr || network.receive == nullptr || network.abort == nullptr)
    fail("tacit_network: send, receive and abort must not be null");
  if (network.rank < 0 || network.rank >= network.size)
    fail("tacit_network: rank {} is out of range for size {}", network.rank, network.size);
  std::vector<int> ids(static_cast<std::size_t>(network.size));
  std::iota(ids.begin(), ids.end(), 0);
  connect(network, ids);
}

void CallbackBackend::connect(const tacit_network& network, const std::vector<int>& ids) {
  const std::lock_guard lock(mutex_);
  context_.rank = network.rank;
  context_.size = network.size;
  transport_.emplace(network).members.resize(ids.size());
  ids_ = ids;
  gathers_ = 0;
}

void CallbackBackend::disconnect() {
  engine_.reset();
  const std::lock_guard lock(mutex_);
  transport_.reset();
}

bool CallbackBackend::writes_host_files() const {
  const Member& own = transport_->member(first_rank());
  return &*std::ranges::find(transport_->members, own.host, &Member::host) == &own;
}

void CallbackBackend::rendezvous(const std::vector<ConfigEntry>& entries) {
  const tcp::RankInfo own{{host_name(), "", "", getpid()}, 0, entries, first_rank()};
  std::vector<tcp::RankInfo> ranks;
  for (const std::string& text : all_gather(tcp::pack(own)))
    ranks.push_back(tcp::unpack<tcp::RankInfo>(text));
  std::ranges::transform(ranks, transport_->members.begin(), &tcp::RankInfo::member);
  if (const auto mismatch = tcp::config_mismatch(ranks)) fail("{}", *mismatch);
}

Engine& CallbackBackend::open_engine() {
  context_.begin = std::chrono::steady_clock::now();
  return engine_.emplace(*transport_, context_);
}

void CallbackBackend::close_engine() {
  all_gather("");
  engine_.reset();
}

void CallbackBackend::interrupt(const std::string& reason) {
  const std::lock_guard lock(mutex_);
  if (transport_) transport_->abort(reason);
}

// Each position goes to all ranks, so steps are published only a few times a second.
void CallbackBackend::publish_position(const Position& position) {
  constexpr double interval_s = 0.25;
  const std::lock_guard lock(mutex_);
  const bool is_due = position.ended || monotonic_seconds() >= published_s_ + interval_s;
  if (position == published_ || !is_due || !transport_) return;
  published_ = position;
  published_s_ = monotonic_seconds();
  transport_->send_position(position);
}

Position CallbackBackend::position_of(int member) {
  const std::lock_guard lock(mutex_);
  const auto id = std::ranges::find(ids_, member);
  if (id == ids_.end() || !transport_) return {};
  return transport_->position_of(static_cast<int>(id - ids_.begin()));
}

void CallbackBackend::fail_engine(std::unique_ptr<NodeState> program, const std::exception& error) {
  transport_->abort(error.what());
  drop_engine(std::move(program), false);
}

void CallbackBackend::drop_engine(std::unique_ptr<NodeState> program, bool saves_for_resync) {
  transport_->attach(nullptr);
  if (program && saves_for_resync) program->save_for_resync();
  program = nullptr;
  engine_.reset();
}

std::vector<std::string> CallbackBackend::all_gather(const std::string& own) {
  transport_->send_text(own);
  std::vector<std::string> texts;
  const auto next_rank = [&] { return static_cast<int>(texts.size()); };
  const auto receive = [&](double seconds) {
    const auto text = next_rank() == first_rank() ? own : transport_->receive_text(next_rank(), seconds);
    if (text) texts.push_back(*text);
    return text.has_value();
  };
  const auto receive_all = [&] {
    while (next_rank() < nodes()) {
      if (wait_and_poll(context_.timeout_s, context_.poll, receive)) continue;
      const std::string reason =
          fmt::format("timed out after {} s waiting for rank {}", context_.timeout_s, next_rank());
      if (context_.commits == nullptr) transport_->abort(reason);
      throw Error(reason, ErrorKind::timeout);
    }
  };
  if (context_.commits == nullptr) {
    receive_all();
    return texts;
  }
  const std::string round = fmt::format("texts {}", ++gathers_);
  context_.commits->await_transfers(receive_all, next_rank);
  if (next_rank() == nodes()) context_.commits->vote(round, context_.timeout_s);
  context_.commits->await_commit(round);
  return texts;
}

}  // namespace tacit
