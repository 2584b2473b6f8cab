#include "backends/tcp/membership/control.h"

#include <algorithm>
#include <future>
#include <utility>

#include "base/error.h"
#include "base/system.h"

namespace tacit::tcp {
namespace {

constexpr double goodbye_s = 1;
constexpr std::size_t max_report_bytes = 16 << 10, max_rejected = 16;

// Returns the interval of heartbeats and of checks for timeouts. A long timeout needs few of them.
double tick_interval_s(double timeout_s) {
  return std::clamp(timeout_s / 8, 0.01, std::max(0.25, timeout_s / 40));
}

}  // namespace

ControlChannel::ControlChannel(std::unique_ptr<Stream> stream, Callbacks callbacks)
    : stream_(std::move(stream)), callbacks_(std::move(callbacks)) {
  read_next();
}

void ControlChannel::read_next() {
  read_all(*stream_, header_, [this](const std::error_code& error) {
    if (error) return close(error.message());
    MessageHeader header{};
    try {
      header = read_message_header(header_);
    } catch (const RuntimeError& invalid) {
      return close(invalid.what());
    }
    body_.resize(header.length);
    if (body_.empty()) return dispatch(header);
    read_all(*stream_, std::as_writable_bytes(std::span(body_)),
             [this, header](const auto& failure) { failure ? close(failure.message()) : dispatch(header); });
  });
}

void ControlChannel::dispatch(const MessageHeader& header) {
  if (!open_) return;
  if (checksum(header_, body_) != header.checksum) return close("received a corrupted control message");
  try {
    callbacks_.on_message(header.type, body_);
  } catch (const RuntimeError& invalid) {
    return close(invalid.what());
  }
  if (open_) read_next();
}

void ControlChannel::send(MessageType type, std::string_view text) {
  queue(type, text);
  if (writing_.empty() && !queued_.empty()) write();
}

void ControlChannel::queue(MessageType type, std::string_view text) {
  if (open_ && !write_failed_) queued_ += encode_message(type, text);
}

void ControlChannel::write() {
  writing_.swap(queued_);
  write_all(*stream_, std::as_bytes(std::span(writing_)), [this](const std::error_code& error) {
    writing_.clear();
    // The read side reports the error, after delivering any messages that the peer has already sent.
    if (error) {
      write_failed_ = true;
      queued_.clear();
    }
    queued_.empty() ? callbacks_.on_flushed() : write();
  });
}

void ControlChannel::close(const std::string& reason) {
  if (std::exchange(open_, false)) callbacks_.on_closed(reason);
}

ControlEndpoint::ControlEndpoint(Scheduler& loop, Membership& members, const FailurePolicy& policy)
    : loop_(loop), members_(members), policy_(policy), tick_s_(tick_interval_s(policy.heartbeat_timeout_s)) {
  schedule_tick();
}

void ControlEndpoint::schedule_tick() {
  tick_timer_ = loop_.after(tick_s_, [this] {
    schedule_tick();
    prune_rejected();
    tick();
    ++ticks_;
  });
}

void ControlEndpoint::prune_rejected() {
  std::erase_if(rejected_, [](const auto& entry) { return !entry->is_open(); });
}

void ControlEndpoint::retire(int /*coordinator*/) {
  tick_timer_ = loop_.after(policy_.heartbeat_timeout_s, [this] {
    close_connections();
    finish_if_drained();
  });
}

// Needs no timeout: the round completes, the job fails, or the coordinator's heartbeat times out.
std::string ControlEndpoint::run_round(RoundKind kind, const std::string& text, const Combiner& combine) {
  start_round(kind, text, combine);
  return *wait_result(forever_s);
}

void ControlEndpoint::start_round(RoundKind kind, const std::string& text, const Combiner& combine) {
  if (const auto failure = members_.failure()) throw_failure(*failure, members_.failure_kind());
  const RoundMessage part{++round_, kind, text};
  (void)encode_message(MessageType::contribution, pack(part));  // apply the size limit on the coordinator too
  loop_.post([this, part, combine] { contribute(part, combine); });
}

std::optional<std::string> ControlEndpoint::wait_result(double seconds) {
  if (!members_.wait([&] { return result_round_ == round_; }, seconds)) return std::nullopt;
  std::string result;
  members_.update([&] { result = std::move(result_); });
  return result;
}

void ControlEndpoint::deliver_result(const RoundMessage& result) {
  if (result.kind == RoundKind::begin) members_.mark_started(result.round);
  if (result.kind == RoundKind::finish) elastic_ = false;  // a rank that exits now has finished its work
  members_.update([&] {
    result_round_ = result.round;
    result_ = result.text;
  });
}

void ControlEndpoint::fail(int failed_rank, const std::string& error_message, std::uint32_t epoch,
                           ErrorKind kind) {
  const FailureReport failure{failed_rank, error_message.substr(0, max_report_bytes), false, epoch, kind};
  loop_.post([this, failure] { report(failure); });
}

void ControlEndpoint::send_goodbye(std::function<void()> on_done) {
  loop_.post([this, on_done = std::move(on_done)] {
    on_done_ = on_done;
    queue_goodbye();
    finish_if_drained();
  });
}

void ControlEndpoint::leave() {
  const auto on_done = std::make_shared<std::promise<void>>();
  send_goodbye([on_done] { on_done->set_value(); });
  // Earlier messages may be queued behind seconds of other traffic, and closing now would discard them.
  const double timeout_s = members_.failure() ? goodbye_s : std::max(goodbye_s, policy_.heartbeat_timeout_s);
  on_done->get_future().wait_for(to_duration(timeout_s));
}

void ControlEndpoint::reject(AuthenticatedPeer peer, const std::optional<FailureReport>& reason,
                             int coordinator) {
  prune_rejected();
  if (rejected_.size() >= std::max<std::size_t>(max_rejected, static_cast<std::size_t>(members_.size())))
    return;
  const auto ignore = [](MessageType, std::string_view) {};
  const ControlChannel::Callbacks callbacks{ignore, [this](const auto&) { finish_if_drained(); }};
  auto& channel = rejected_.emplace_back(std::make_unique<ControlChannel>(std::move(peer.stream), callbacks));
  if (reason) channel->send(MessageType::failed, pack(*reason));
  channel->send(MessageType::bye, coordinator < 0 ? "" : pack(coordinator));
}

void ControlEndpoint::finish_if_drained() {
  if (on_done_ && is_drained()) std::exchange(on_done_, nullptr)();
}

std::string ControlEndpoint::make_heartbeat() {
  Status status = members_.local_status();
  status.heartbeat = ++heartbeats_;
  return pack(status);
}

void ControlEndpoint::check_rank(int rank) const {
  if (rank < 0 || rank >= members_.size())
    tacit::fail("a control message refers to rank {}, but the job has {} ranks", rank, members_.size());
}

std::string ControlEndpoint::timeout_message() const {
  return fmt::format("no heartbeat for {:.3g} s: the process is stopped, hung or unreachable",
                     policy_.heartbeat_timeout_s);
}

std::string ControlEndpoint::disconnect_message(int rank, const std::string& reason) const {
  return fmt::format("{} has died or is unreachable: {}", members_.describe_rank(rank), reason);
}

std::string ControlEndpoint::last_status_suffix(const std::vector<int>& ranks) const {
  if (!policy_.describes_status) return "";
  std::string text = ". Last known status:";
  for (const int rank : ranks) text += "\n" + members_.last_status(rank);
  if (policy_.min_ranks > 0) return text;
  return text +
         "\nTo let the remaining ranks continue while at least N are left, set min_ranks=N (command line: "
         "--min-ranks N)";
}

namespace {

class CoordinatorClient final : public ControlEndpoint {
 public:
  CoordinatorClient(Scheduler& loop, Membership& members, const FailurePolicy& policy,
                    CoordinatorConnection coordinator)
      : ControlEndpoint(loop, members, policy), coordinator_(std::move(coordinator)) {
    const ControlChannel::Callbacks callbacks{
        [this](MessageType type, std::string_view text) { on_message(type, text); },
        [this](const std::string& reason) { on_disconnect(reason); }};
    channel_.emplace(std::move(coordinator_.stream), callbacks);
  }

  void retire(int coordinator) override {
    ControlEndpoint::retire(coordinator);
    disconnected_ = true;
    channel_.reset();
  }

  void vote(const Vote& vote) override {
    if (channel_) channel_->send(MessageType::vote, pack(vote));
  }

 private:
  void contribute(const RoundMessage& part, const Combiner& /*combine*/) override {
    if (disconnected_ && survives_coordinator()) return;  // the next coordinator resolves the round
    if (disconnected_) return fail_coordinator_left();
    in_round_ = true;
    channel_->send(MessageType::heartbeat, make_heartbeat());
    channel_->send(MessageType::contribution, pack(part));
  }

  // The coordinator decides, since it receives all reports. Its own failure is detected by a timeout or a
  // closed connection.
  void report(const FailureReport& failure) override {
    if (channel_) channel_->send(MessageType::failed, pack(failure));
  }

  void queue_goodbye() override {
    if (!std::exchange(goodbye_sent_, true) && channel_) channel_->send(MessageType::bye, "");
  }

  [[nodiscard]] bool is_drained() const override { return disconnected_ || !channel_->is_open(); }

  void tick() override {
    if (disconnected_ || !channel_->is_open() || goodbye_sent_) return;
    if (channel_->unsent_bytes() == 0) channel_->send(MessageType::heartbeat, make_heartbeat());
    if (++silent_ticks_ <= timeout_ticks()) return;
    report({coordinator_.rank, timeout_message(), true});
    disconnected_ = true;  // do not wait for its goodbye
    on_coordinator_lost(members_.describe_rank(coordinator_.rank) + ": " + timeout_message());
  }

  // A rank that is still joining has not finished, even if it has seen the others finish.
  [[nodiscard]] bool survives_coordinator() const {
    return is_elastic() || (coordinator_.joining && members_.started_generation().number <= 1);
  }

  void on_coordinator_lost(const std::string& reason, int next = -1) {
    if (!survives_coordinator()) return members_.fail(reason + last_status_suffix({coordinator_.rank}));
    loop_.post([on_lost = coordinator_.on_lost, reason, next] { on_lost(reason, next); });
  }

  void on_message(MessageType type, std::string_view text) {
    if (disconnected_) return;  // failover is in progress
    silent_ticks_ = 0;
    coordinator_.on_alive();
    switch (type) {
      case MessageType::heartbeat: return members_.record_status(coordinator_.rank, unpack<Status>(text), 0);
      case MessageType::digest:
        for (const StatusReport& report : unpack<std::vector<StatusReport>>(text)) {
          check_rank(report.rank);
          if (report.rank != members_.rank())
            members_.record_status(report.rank, report.status, report.age_s);
        }
        return;
      case MessageType::result: return end_round(unpack<RoundMessage>(text));
      case MessageType::members: return on_generation(unpack<Generation>(text));
      case MessageType::commit: return members_.commit(unpack<std::uint64_t>(text));
      case MessageType::failed: {
        const auto failure = unpack<FailureReport>(text);
        members_.fail(failure.message, failure.kind);
        return queue_goodbye();
      }
      case MessageType::bye:
        disconnected_ = true;
        if (survives_coordinator() && !goodbye_sent_) {
          const int next = text.empty() ? -1 : unpack<int>(text);
          if (next >= 0) check_rank(next);
          return on_coordinator_lost(members_.describe_rank(coordinator_.rank) + " has left", next);
        }
        queue_goodbye();
        if (in_round_) fail_coordinator_left();
        return finish_if_drained();
      case MessageType::launcher:
      case MessageType::vote:
      case MessageType::contribution: break;
    }
    tacit::fail("the coordinator sent a message type reserved for other ranks");
  }

  void on_generation(const Generation& next) {
    for (const int rank : next.members) check_rank(rank);
    record_members(next.all);
    record_members(next.joined);
    in_round_ = false;
    members_.set_generation(next);
  }

  void record_members(const std::vector<RankInfo>& entries) {
    for (const RankInfo& entry : entries) {
      check_rank(entry.rank);
      if (entry.rank != members_.rank()) members_.set_member(entry);
    }
  }

  // Record the members' addresses immediately, since the coordinator may fail before the node's thread wakes.
  void end_round(const RoundMessage& result) {
    in_round_ = false;
    if (coordinator_.joining && result.kind == RoundKind::rendezvous && !std::exchange(admitted_, true)) {
      const auto response = unpack<JoinResponse>(result.text);
      for (const RankInfo& entry : response.all) check_rank(entry.rank);
      members_.adopt(response);
    }
    deliver_result(result);
  }

  void fail_coordinator_left() {
    members_.fail(members_.describe_rank(coordinator_.rank) +
                  " has left the job; see its output for the reason");
  }

  void on_disconnect(const std::string& reason) {
    finish_if_drained();
    if (disconnected_ || goodbye_sent_) return;
    on_coordinator_lost(disconnect_message(coordinator_.rank, reason));
  }

  bool admitted_ = false, in_round_ = false, goodbye_sent_ = false, disconnected_ = false;
  int silent_ticks_ = 0;
  CoordinatorConnection coordinator_;
  std::optional<ControlChannel> channel_;  // owns the stream; empty after retire()
};

}  // namespace

std::unique_ptr<ControlEndpoint> make_client(Scheduler& loop, Membership& members,
                                             const FailurePolicy& policy, CoordinatorConnection coordinator) {
  return std::make_unique<CoordinatorClient>(loop, members, policy, std::move(coordinator));
}

}  // namespace tacit::tcp
