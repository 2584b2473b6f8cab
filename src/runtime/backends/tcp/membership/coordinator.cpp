#include "backends/tcp/membership/coordinator.h"

#include <algorithm>
#include <utility>

#include "base/error.h"

namespace tacit::tcp {
namespace {

constexpr std::size_t max_failure_bytes = 60000;
// Budget for status digests, in bytes per tick.
constexpr std::size_t digest_bytes = 250000;

bool same_progress(const Status& a, const Status& b) {
  return a.activity == b.activity && a.step == b.step && a.phase == b.phase && a.since == b.since &&
         a.bytes == b.bytes;
}

}  // namespace

Coordinator::Coordinator(Scheduler& loop, Membership& members, const FailurePolicy& policy)
    : ControlEndpoint(loop, members, policy), succession_(members.generation().members) {
  for (int rank = 0; rank < members.size(); ++rank) ranks_.push_back(std::make_unique<RankState>());
}

bool Coordinator::wait_for_ranks(double seconds) {
  return members_.wait([this] { return connected_ == members_.size(); }, seconds);
}

std::vector<int> Coordinator::missing() const {
  std::vector<int> ranks;
  for (int rank = 0; rank < members_.size(); ++rank) {
    if (rank != members_.rank() && !state(rank).evicted && !state(rank).channel) ranks.push_back(rank);
  }
  return ranks;
}

// A script can run several jobs in a row, and a rank can start the next one before rank 0 has closed this
// one.
bool Coordinator::is_for_next_job(const Hello& client) const {
  if (!assembled_ || client.purpose != ConnectionKind::control || client.rank >= ranks_.size()) return false;
  const auto rank = static_cast<int>(client.rank);
  return client.incarnation != members_.member(rank).incarnation && (state(rank).left || members_.failure());
}

std::string Coordinator::describe_client(const AuthenticatedPeer& peer) {
  return fmt::format("host {}, pid {}, at {}", peer.hello.host, peer.hello.pid, peer.address);
}

FailureReport Coordinator::refusal(std::string message) {
  return {.message = std::move(message), .kind = ErrorKind::invalid_argument};
}

FailureReport Coordinator::duplicate_refusal(const AuthenticatedPeer& peer) const {
  const auto rank = static_cast<int>(peer.hello.rank);
  return refusal(fmt::format("two processes claim rank {}: {} and {}; each process needs a unique rank", rank,
                             members_.describe_rank(rank), describe_client(peer)));
}

FailureReport Coordinator::eviction_refusal() const {
  return {
      .message = fmt::format("{}, according to {}", eviction_notice, members_.describe_rank(members_.rank())),
      .kind = ErrorKind::evicted};
}

std::optional<FailureReport> Coordinator::check_size(const AuthenticatedPeer& peer) const {
  const Hello& hello = peer.hello;
  if (hello.size == ranks_.size() && hello.rank < ranks_.size()) return std::nullopt;
  return refusal(fmt::format(
      "rank 0 expects {} processes, but {} are expected by rank {} ({}); all ranks must be given the same "
      "number",
      ranks_.size(), hello.size, hello.rank, describe_client(peer)));
}

std::optional<FailureReport> Coordinator::check_client(const AuthenticatedPeer& peer) const {
  const auto rank = static_cast<int>(peer.hello.rank);
  if (peer.hello.purpose == ConnectionKind::join) {
    return refusal(fmt::format("rank {} ({}) {}", rank, describe_client(peer),
                               assembled_
                                   ? "cannot join: the job is finishing or does not allow membership changes"
                                   : "was restarted before the rendezvous completed"));
  }
  if (state(rank).evicted) return eviction_refusal();
  if (rank == members_.rank() || state(rank).channel) return duplicate_refusal(peer);
  return std::nullopt;
}

void Coordinator::accept(AuthenticatedPeer peer) {
  std::optional<FailureReport> rejection = check_size(peer);
  if (!rejection) rejection = check_client(peer);
  if (!rejection) return add_client(std::move(peer));
  reject(std::move(peer), rejection);
  if (!assembled_) fail_job(rejection->message, rejection->kind);
}

void Coordinator::add_client(AuthenticatedPeer peer) {
  const Hello& hello = peer.hello;
  const auto rank = static_cast<int>(hello.rank);
  if (!assembled_)
    members_.set_member(rank,
                        {hello.host, peer.address, "", static_cast<long>(hello.pid), hello.incarnation});
  connect(rank, std::move(peer.stream));
  if (const auto failure = members_.failure()) send_failure(rank, *failure, members_.failure_kind());
  members_.update([this] { ++connected_; });
  if (assembled_) return on_reconnect(rank);
  assembled_ = missing().empty();
}

void Coordinator::on_reconnect(int rank) {
  continue_without({}, members_.describe_rank(rank) + " reconnected after losing its connection");
}

// Each client closes its connection when it receives the redirect.
void Coordinator::retire(int coordinator) {
  ControlEndpoint::retire(coordinator);
  report_timer_ = nullptr;
  retired_ = true;
  broadcast(MessageType::bye, pack(coordinator));
}

void Coordinator::close_connections() {
  ControlEndpoint::close_connections();
  for (int rank = 0; rank < members_.size(); ++rank) drop(rank);
}

// Discards the rank's connection. The rank may reconnect.
void Coordinator::drop(int rank) {
  state(rank).part.reset();
  state(rank).join_request.reset();
  state(rank).joining = false;
  loop_.post([channel = std::shared_ptr<ControlChannel>(std::move(state(rank).channel))] {});
}

void Coordinator::connect(int rank, std::unique_ptr<Stream> stream) {
  const ControlChannel::Callbacks callbacks{
      [this, rank](MessageType type, std::string_view text) { on_message(rank, type, text); },
      [this, rank](const auto& reason) { on_disconnect(rank, reason); }, [this] { deliver_when_flushed(); }};
  state(rank).channel = std::make_unique<ControlChannel>(std::move(stream), callbacks);
  state(rank).left = state(rank).joining = false;
  state(rank).join_request.reset();
  state(rank).silent_ticks = 0;
}

void Coordinator::on_message(int rank, MessageType type, std::string_view text) {
  if (retired_) return;
  RankState& from = state(rank);
  if (from.joining && type == MessageType::contribution)
    return on_join_request(rank, unpack<RoundMessage>(text));
  if (from.evicted) return;
  from.silent_ticks = 0;
  switch (type) {
    case MessageType::heartbeat: {
      const auto status = unpack<Status>(text);
      if (!same_progress(status, from.status)) from.stalled_ticks = 0;
      from.status = status;
      return members_.record_status(rank, status, 0);
    }
    case MessageType::contribution: return add_contribution(rank, unpack<RoundMessage>(text));
    case MessageType::vote: return count_vote(rank, unpack<Vote>(text));
    case MessageType::failed: {
      const auto failure = unpack<FailureReport>(text);
      check_rank(failure.failed_rank);
      return report(failure, rank);
    }
    case MessageType::bye:
      if (std::exchange(from.left, true)) return;
      if (!goodbye_sent_) from.channel->send(MessageType::bye, "");
      on_goodbye(rank);
      return finish_if_drained();
    case MessageType::commit:
    case MessageType::digest:
    case MessageType::launcher:
    case MessageType::members:
    case MessageType::result: break;
  }
  tacit::fail("it sent a message type reserved for the coordinator");
}

// A client that has not contributed yet may have timed out and will reconnect.
void Coordinator::on_disconnect(int rank, const std::string& reason) {
  if (retired_) return drop(rank);
  RankState& peer = state(rank);
  if (!assembled_ && !peer.part) {
    members_.update([this] { --connected_; });
    drop(rank);
  } else if (peer.joining) {
    drop(rank);
  } else if (!peer.left && !peer.evicted) {
    continue_without({rank}, disconnect_message(rank, reason), last_status_suffix({rank}));
  }
  finish_if_drained();
}

// A rank's own error is the most informative, so a rank reported by a peer gets a moment to send it.
void Coordinator::report(const FailureReport& failure, int reporter) {
  const RankState& suspect = state(failure.failed_rank);
  if (reporter == failure.failed_rank)
    return continue_without({reporter}, members_.describe_rank(reporter) + " failed: " + failure.message, "",
                            failure.kind);
  // Ignore reports from an earlier generation or during a membership change.
  const bool earlier = failure.epoch < epoch_base(generation_) || suspect.evicted || is_recovering();
  if (earlier || (std::exchange(failure_reported_, true) && !failure.certain)) return;
  constexpr double report_delay_s = 0.5;
  report_timer_ = loop_.after(failure.certain ? 0 : report_delay_s, [this, failure, reporter] {
    continue_without(ranks_to_evict(failure, reporter),
                     fmt::format("{}: {}, as reported by {}", members_.describe_rank(failure.failed_rank),
                                 failure.message, members_.describe_rank(reporter)),
                     last_status_suffix({failure.failed_rank}));
  });
}

std::vector<int> Coordinator::ranks_to_evict(const FailureReport& failure, int /*reporter*/) {
  return {failure.failed_rank};
}

// Returns the next generation: the surviving ranks followed by the joining ranks.
Generation Coordinator::next_generation(const std::vector<int>& lost, const std::string& reason) const {
  Generation next{generation_ + 1, {}, reason};
  for (const int rank : succession_) {
    if (!contains(lost, rank) && !state(rank).evicted) next.members.push_back(rank);
  }
  for (int rank = 0; rank < members_.size(); ++rank) {
    if (!state(rank).join_request) continue;
    next.members.push_back(rank);
    next.joined.push_back(unpack<RankInfo>(state(rank).join_request->text));
    next.joined.back().config.clear();
    next.reason +=
        fmt::format("{}{} has joined", next.reason.empty() ? "" : "; ", members_.describe_rank(rank));
  }
  return next;
}

void Coordinator::continue_without(const std::vector<int>& lost, const std::string& reason,
                                   const std::string& details, ErrorKind kind) {
  if (!members_.failure()) on_loss({lost, reason, details, kind});
}

void Coordinator::on_loss(const Loss& loss) {
  fail_job(loss.reason + loss.details, loss.kind);
}

void Coordinator::evict(const std::vector<int>& ranks, const std::string& reason) {
  for (const int rank : ranks) {
    state(rank).evicted = true;
    if (state(rank).channel)
      send_failure(rank, fmt::format("{}: {}", eviction_notice, reason), ErrorKind::evicted);
  }
}

void Coordinator::start_generation(const Generation& next, std::vector<RankInfo> all_members) {
  // The other ranks are about to receive a pending result.
  if (pending_result_) deliver_result(*std::exchange(pending_result_, {}));
  generation_ = next.number;
  succession_ = next.members;
  failure_reported_ = false;
  report_timer_ = nullptr;
  Generation announcement = next;
  announcement.all = std::move(all_members);
  const std::string text = pack(announcement);
  for (const auto& peer : ranks_) {
    peer->part.reset();
    peer->stalled_ticks = 0;
    if (peer->is_active()) peer->channel->send(MessageType::members, text);
  }
  members_.set_generation(next);
}

void Coordinator::fail_job(const std::string& error_message, ErrorKind kind) {
  if (members_.failure()) return;
  const std::string text = error_message.substr(0, max_failure_bytes);
  members_.fail(text, kind);
  broadcast(MessageType::digest, pack(digest()));
  broadcast(MessageType::failed, pack(FailureReport{.message = text, .kind = kind}));
}

void Coordinator::contribute(const RoundMessage& part, const Combiner& combine) {
  combine_ = combine;
  add_contribution(members_.rank(), part);
}

void Coordinator::add_contribution(int rank, RoundMessage part) {
  // Ignore contributions from an earlier generation or during a membership change.
  if (is_recovering() || part.round <= std::max(round_base(generation_), completed_)) return;
  for (int other = 0; other < members_.size(); ++other) {
    const auto& pending = state(other).part;
    if (!pending || (pending->round == part.round && pending->kind == part.kind)) continue;
    return fail_job(
        fmt::format("{} is waiting {} while {} is waiting {}; all ranks must run the same program",
                    members_.describe_rank(rank), name_of(part.kind), members_.describe_rank(other),
                    name_of(pending->kind)),
        ErrorKind::other);
  }
  for (const auto& peer : ranks_) peer->stalled_ticks = 0;
  state(rank).part = std::move(part);
  if (std::ranges::all_of(ranks_, [](const auto& peer) { return peer->part || peer->evicted; }))
    complete_round();
}

void Coordinator::complete_round() {
  RoundMessage result = *state(members_.rank()).part;
  completed_ = result.round;
  std::vector<std::string> parts;
  for (const int rank : members_.generation().members) {
    if (!state(rank).part) return fail_job(members_.describe_rank(rank) + " was lost at the end of the run");
    parts.push_back(std::move(state(rank).part->text));
    state(rank).part.reset();
  }
  try {
    result.text = combine_(parts);
    broadcast(MessageType::heartbeat, make_heartbeat());
    broadcast(MessageType::result, pack(result));
  } catch (const RuntimeError& error) {
    return fail_job(error.what(), error.kind());
  }
  pending_result_ = std::move(result);
  deliver_when_flushed();
}

// Delivers the result to this process only after it has been sent to all active peers, because the process
// may then exit at once.
void Coordinator::deliver_when_flushed() {
  const auto flushed = [](const auto& peer) {
    return !peer->is_active() || peer->channel->unsent_bytes() == 0;
  };
  if (pending_result_ && std::ranges::all_of(ranks_, flushed))
    deliver_result(*std::exchange(pending_result_, {}));
}

void Coordinator::queue_goodbye() {
  goodbye_sent_ = true;
  for (const auto& peer : ranks_) {
    if (peer->is_active()) peer->channel->send(MessageType::bye, "");
  }
}

// Stays available after a failed rendezvous, so that late ranks receive the error too.
bool Coordinator::is_drained() const {
  if (!assembled_ && members_.failure()) return false;
  return std::ranges::none_of(
             ranks_, [](const auto& peer) { return peer->is_active() && peer->channel->is_open(); }) &&
         std::ranges::none_of(rejected_, [](const auto& peer) { return peer->is_open(); });
}

void Coordinator::tick() {
  if (members_.failure() || goodbye_sent_) return;
  send_heartbeats();
  check_heartbeats();
  check_round();
}

// Sends each rank the status of all others in one write.
void Coordinator::send_heartbeats() {
  const std::vector<StatusReport> all = digest();
  const std::size_t total_bytes = all.size() * all.size() * sizeof(StatusReport);
  const bool sends_digest = ticks_ % (1 + static_cast<long>(total_bytes / digest_bytes)) == 0;
  const std::string heartbeat = make_heartbeat();
  for (int rank = 0; rank < members_.size(); ++rank) {
    const RankState& peer = state(rank);
    if (!(peer.is_active() || peer.joining) || peer.channel->unsent_bytes() > 0) continue;
    if (sends_digest) {
      std::vector<StatusReport> others = all;
      std::erase_if(others, [rank](const StatusReport& report) { return report.rank == rank; });
      peer.channel->queue(MessageType::digest, pack(std::move(others)));
    }
    peer.channel->send(MessageType::heartbeat, heartbeat);
  }
}

// If all peers time out at once, the coordinator assumes that it is the one that was partitioned and exits,
// unless its policy rules that out.
void Coordinator::check_heartbeats() {
  std::vector<int> silent, timed_out;
  int others = 0;
  for (int rank = 0; rank < members_.size(); ++rank) {
    RankState& peer = state(rank);
    if (!peer.is_active()) continue;
    ++others;
    if (++peer.silent_ticks > timeout_ticks()) timed_out.push_back(rank);
    if (peer.silent_ticks > timeout_ticks() / 2) silent.push_back(rank);
  }
  if (timed_out.empty()) return;
  const bool is_isolated = may_be_isolated() && others > 1 && std::ssize(silent) == others;
  if (survives_losses() && !is_isolated) silent = timed_out;  // the others may still respond
  if (is_isolated) {
    continue_without({members_.rank()},
                     members_.describe_rank(members_.rank()) +
                         " receives no heartbeats from any other rank: it is disconnected from the network",
                     last_status_suffix(silent));
  } else {
    const std::string names = silent.size() == 1 ? members_.describe_rank(silent.front()) : name_of(silent);
    continue_without(silent, names + ": " + timeout_message(), last_status_suffix(silent));
  }
  for (const int rank : silent) state(rank).left = true;  // do not wait for its goodbye
}

// Gives up on the ranks that a pending round lacks, if one has left or none makes progress.
void Coordinator::check_round() {
  const auto pending = std::ranges::find_if(ranks_, [](const auto& peer) { return peer->part.has_value(); });
  if (pending == ranks_.end()) return;
  const std::string_view purpose = name_of((*pending)->part->kind);
  std::vector<int> late;
  bool progressing = false;
  for (int rank = 0; rank < members_.size(); ++rank) {
    RankState& peer = state(rank);
    if (peer.part || peer.evicted) continue;
    if (peer.left) {
      return continue_without(
          {rank},
          fmt::format("{} left the job while other ranks were waiting {}; see its output for the reason",
                      members_.describe_rank(rank), purpose));
    }
    late.push_back(rank);
    const bool own = rank == members_.rank();
    const Status status = own ? members_.local_status() : peer.status;
    if (own && !same_progress(status, std::exchange(peer.status, status))) peer.stalled_ticks = 0;
    if (++peer.stalled_ticks <= policy_.timeout_s / tick_s_) progressing = true;
  }
  if (progressing || late.empty()) return;
  std::string lines = ". Last known status:";
  for (const int rank : late)
    lines += "\n" + (rank == members_.rank() ? members_.describe_rank(rank) : members_.last_status(rank));
  continue_without(late,
                   fmt::format("timed out after {:.0f} s waiting for {} {}; see `timeout_s`",
                               policy_.timeout_s, name_of(late), purpose),
                   lines, ErrorKind::timeout);
}

void Coordinator::send_failure(int rank, const std::string& message, ErrorKind kind) {
  state(rank).channel->send(MessageType::failed,
                            pack(FailureReport{.failed_rank = rank, .message = message, .kind = kind}));
}

void Coordinator::broadcast(MessageType type, const std::string& text) {
  for (const auto& peer : ranks_) {
    if (peer->channel) peer->channel->send(type, text);
  }
}

std::vector<StatusReport> Coordinator::digest() const {
  std::vector<StatusReport> all;
  for (int rank = 0; rank < members_.size(); ++rank) {
    if (state(rank).channel && !state(rank).evicted) all.push_back(members_.last_report(rank));
  }
  return all;
}

}  // namespace tacit::tcp
