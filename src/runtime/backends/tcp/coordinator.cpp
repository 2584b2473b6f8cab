#include "backends/tcp/coordinator.h"

#include <algorithm>
#include <utility>

#include "base/error.h"

namespace tacit::tcp {
namespace {

constexpr std::size_t max_failure_bytes = 60000;
// Budget for status digests, in bytes per tick.
constexpr std::size_t digest_bytes = 250000;

bool contains(const std::vector<int>& ranks, int rank) {
  return std::ranges::find(ranks, rank) != ranks.end();
}

bool same_progress(const Status& a, const Status& b) {
  return a.activity == b.activity && a.step == b.step && a.phase == b.phase && a.since == b.since &&
         a.bytes == b.bytes;
}

}  // namespace

// The coordinator's view of one rank.
struct Coordinator::RankState {
  [[nodiscard]] bool is_active() const { return channel && !left && !evicted; }

  std::unique_ptr<ControlChannel> channel;  // null if not connected, and for the coordinator itself
  int silent_ticks = 0;
  bool left = false;     // has sent a goodbye
  bool evicted = false;  // has been evicted
  // Has restarted and is not a member yet. `join_request` holds its request once received.
  bool joining = false;
  std::optional<RoundMessage> join_request;
  std::string address;  // from which it has connected
  double reported_at_s = -1e9;
  int reports = 0;                   // of its failure, in quick succession
  std::optional<RoundMessage> part;  // for the current round
  Status status;                     // last reported status
  int stalled_ticks = 0;             // ticks since the status last changed
};

Coordinator::Coordinator(Scheduler& loop, Membership& members, const FailurePolicy& policy,
                         std::function<void(std::vector<int> absent)> probe)
    : ControlEndpoint(loop, members, policy),
      succession_(members.generation().members),
      probe_(std::move(probe)) {
  for (int rank = 0; rank < members.size(); ++rank) ranks_.push_back(std::make_unique<RankState>());
}

Coordinator::~Coordinator() = default;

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
  if (!assembled_ || is_elastic() || client.purpose != ConnectionKind::control ||
      client.rank >= ranks_.size())
    return false;
  const auto rank = static_cast<int>(client.rank);
  return client.incarnation != members_.member(rank).incarnation && (state(rank).left || members_.failure());
}

// Returns the reason for rejecting a client, or "" to accept it.
std::string Coordinator::rejection_reason(const AuthenticatedPeer& peer) const {
  const Hello& hello = peer.hello;
  const std::string client = fmt::format("host {}, pid {}, at {}", hello.host, hello.pid, peer.address);
  if (hello.size != ranks_.size() || hello.rank >= ranks_.size()) {
    return fmt::format(
        "rank 0 expects {} processes, but {} are expected by rank {} ({}); all ranks must be given the same "
        "number",
        ranks_.size(), hello.size, hello.rank, client);
  }
  const auto rank = static_cast<int>(hello.rank);
  const bool is_join = hello.purpose == ConnectionKind::join;
  if (is_join && !assembled_)
    return fmt::format("rank {} ({}) was restarted before the rendezvous completed", rank, client);
  if (is_join && !is_elastic()) {
    return fmt::format("rank {} ({}) cannot join: the job is finishing or does not allow membership changes",
                       rank, client);
  }
  const bool is_reconnect = assembled_ && !is_join && hello.incarnation == members_.member(rank).incarnation;
  if (is_reconnect && policy_.min_ranks > 0 && !state(rank).evicted)
    return is_elastic() ? "" : "the job is finishing";
  if (!is_join && (state(rank).evicted || is_recovering()))
    return fmt::format("{}, according to {}", evicted_prefix, members_.describe_rank(members_.rank()));
  if (rank == members_.rank() || (state(rank).channel && (!is_join || is_alive(rank)))) {
    return fmt::format("two processes claim rank {}: {} and {}; each process needs a unique rank", rank,
                       members_.describe_rank(rank), client);
  }
  return "";
}

void Coordinator::accept(AuthenticatedPeer peer) {
  const Hello& hello = peer.hello;
  const bool is_join = hello.purpose == ConnectionKind::join;
  if (goodbye_sent_ && is_elastic()) return reject(std::move(peer), "");  // it will find the next coordinator
  if (const std::string reason = rejection_reason(peer); !reason.empty()) {
    reject(std::move(peer), reason);
    if (!assembled_ && !is_recovering()) fail_job(reason, ErrorKind::invalid_argument);
    return;
  }
  const auto rank = static_cast<int>(hello.rank);
  if (is_join) {
    if (!state(rank).evicted) continue_without({rank}, members_.describe_rank(rank) + " was restarted");
    connect(rank, std::move(peer.stream));
    state(rank).evicted = state(rank).joining = true;
    state(rank).address = peer.address;
    return;
  }
  if (!assembled_)
    members_.set_member(rank,
                        {hello.host, peer.address, "", static_cast<long>(hello.pid), hello.incarnation});
  connect(rank, std::move(peer.stream));
  if (const auto failure = members_.failure()) send_failure(rank, *failure, members_.failure_kind());
  members_.update([this] { ++connected_; });
  if (assembled_ && !is_recovering()) {
    send_all_members_ = true;
    return continue_without({}, members_.describe_rank(rank) + " reconnected after losing its connection");
  }
  if (is_recovering()) return await_members();
  assembled_ = missing().empty();
}

void Coordinator::take_over(const std::string& reason, double since_s) {
  const std::vector<int> newest = std::exchange(succession_, members_.started_generation().members);
  succession_.erase(succession_.begin(), std::find(succession_.begin(), succession_.end(), members_.rank()));
  for (const int rank : newest) {  // include ranks that have joined since
    if (state(rank).is_active() && !contains(succession_, rank)) succession_.push_back(rank);
  }
  for (int rank = 0; rank < members_.size(); ++rank) {
    if (state(rank).channel && !state(rank).channel->is_open()) drop(rank);
    state(rank).evicted = state(rank).joining || !contains(succession_, rank);
  }
  assembled_ = true;
  generation_ = std::max(generation_, members_.generation().number);
  send_all_members_ = true;
  recovery_start_s_ = since_s;

  set_elastic(true);
  recovery_reason_ = reason;
  recovery_timer_ = loop_.after(0, [this] { await_members(); });
}

// Evicts ranks that do not reconnect in time. Waits longer if the quorum depends on them or on newly started
// ranks, since a missing rank may not have detected the old coordinator's failure yet, or may have connected
// to a competing coordinator.
void Coordinator::await_members() {
  constexpr double grace_s = 1.5;
  constexpr int max_timeouts = 4;
  recovery_timer_ = nullptr;
  const std::vector<int> missed = missing(), last = members_.generation().members;
  const Generation next = next_generation(missed, "");
  const auto present = std::ssize(next.members);
  // Some ranks may have been evicted before a generation without them could start.
  const bool all_reconnected = std::ranges::find_first_of(missed, last) == missed.end();
  std::vector<int> survivors = next.members;
  survivors.resize(survivors.size() - next.joined.size());
  const bool has_quorum = is_quorum(next.members), quorum_without_joiners = is_quorum(survivors);
  const double waited_s = loop_.now() - recovery_start_s_;
  const double required_wait_s = quorum_without_joiners ? std::min(grace_s, policy_.heartbeat_timeout_s)
                                                        : 1.5 * policy_.heartbeat_timeout_s;
  if (has_quorum && (all_reconnected || waited_s >= required_wait_s))
    return continue_without(missed, recovery_reason_);
  if (!has_quorum && waited_s > max_timeouts * policy_.heartbeat_timeout_s) {
    return fail_job(
        fmt::format("{}\nonly {} of {} ranks remain, but {} are required to continue; see `min_ranks`",
                    recovery_reason_, present, members_.size(), policy_.min_ranks));
  }
  recovery_timer_ = loop_.after(tick_s_, [this] { await_members(); });
  if (quorum_without_joiners || waited_s <= grace_s || !probe_) return;
  std::vector<int> absent = members_.started_generation().members;
  std::erase_if(absent, [this](int rank) { return rank == members_.rank() || state(rank).channel; });
  probe_(absent);
}

bool Coordinator::is_quorum(const std::vector<int>& ranks) const {
  return std::ssize(ranks) >= policy_.min_ranks;
}

// Each client closes its connection when it receives the redirect.
void Coordinator::retire(int coordinator) {
  ControlEndpoint::retire(coordinator);
  report_timer_ = recovery_timer_ = nullptr;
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

// Returns whether a member has sent a message recently. A killed rank's connection closes before its
// replacement can connect.
bool Coordinator::is_alive(int rank) const {
  constexpr double max_delay_s = 0.75;  // of a heartbeat
  return !state(rank).evicted && state(rank).channel->is_open() &&
         (state(rank).silent_ticks - 1) * tick_s_ < max_delay_s;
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

// Admits a rank to a running job if its configuration matches.
void Coordinator::admit(int rank, const RoundMessage& part) {
  std::optional<std::string> rejection = members_.failure();
  if (!is_elastic() || is_done()) rejection = "the job is finishing";
  const JoinResponse response = members_.join_response();
  RankInfo joining_rank = unpack<RankInfo>(part.text);
  joining_rank.rank = rank;
  if (joining_rank.member.address.empty()) joining_rank.member.address = state(rank).address;
  std::vector<RankInfo> all;
  for (const RankInfo& info : response.all) {
    if (info.rank == rank) all.push_back(joining_rank);
    if (info.rank != rank) all.push_back({info.member, info.port, response.config, info.rank});
  }
  for (RankInfo& info : all)
    std::erase_if(info.config, [](const auto& entry) { return entry.name == "resume"; });
  const ErrorKind kind = rejection ? ErrorKind::peer_lost : ErrorKind::invalid_argument;
  if (!rejection) rejection = config_mismatch(all);
  if (rejection) return send_failure(rank, *rejection, kind);
  members_.set_member(joining_rank);
  state(rank).join_request = {part.round, part.kind, pack(joining_rank)};
  continue_without({}, "");
}

void Coordinator::on_message(int rank, MessageType type, std::string_view text) {
  if (retired_) return;
  RankState& from = state(rank);
  if (from.joining && type == MessageType::contribution) return admit(rank, unpack<RoundMessage>(text));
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
      if (is_elastic()) continue_without({rank}, members_.describe_rank(rank) + " has left");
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

// A rank's own error is the most informative, so a rank reported by a peer gets a moment to send it. If the
// rank is alive, the connection between the two may have been reset: a new generation reopens all
// connections, and the rank is evicted only if it is reported again.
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

std::vector<int> Coordinator::ranks_to_evict(const FailureReport& failure, int reporter) {
  const int suspect = failure.failed_rank;
  constexpr double window_s = 60;  // outlasts a failed dial
  const bool is_essential = policy_.roster && policy_.roster->survivors({members_.rank()}, {suspect}).empty();
  if (is_essential && failure.kind != ErrorKind::timeout) return {reporter};  // they cannot reach each other
  RankState& peer = state(suspect);
  peer.reports =
      loop_.now() - std::exchange(peer.reported_at_s, loop_.now()) < window_s ? peer.reports + 1 : 1;
  if (is_elastic() && peer.reports < 2) return {};
  return {suspect};
}

// Returns the next generation: the surviving ranks followed by the joining ranks.
Generation Coordinator::next_generation(const std::vector<int>& lost, const std::string& reason) const {
  Generation next{generation_ + 1, {}, reason};
  for (const int rank : succession_) {
    const bool removed = contains(lost, rank);
    if (!removed && !state(rank).evicted) next.members.push_back(rank);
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

// Starts a new generation without `lost` if a quorum remains. `details` is appended to the error if the job
// fails.
void Coordinator::continue_without(const std::vector<int>& lost, const std::string& reason,
                                   const std::string& details, ErrorKind kind) {
  // After its goodbye, this coordinator leaves the decision to its successor.
  if (members_.failure() || (goodbye_sent_ && is_elastic())) return;
  if (policy_.roster && completed_ > 0) return shrink(lost, reason, kind);
  if (!is_elastic()) return fail_job(reason + details, kind);
  if (is_recovering()) {
    for (const int rank : lost) drop(rank);
    return;
  }
  if (is_done()) {
    for (const int rank : lost) state(rank).evicted = true;
    return deliver_when_flushed();
  }
  const Generation next = next_generation(lost, reason);
  if (next.members.empty() || next.members.front() != members_.rank()) {
    return members_.fail(reason + details, kind);  // the others continue once this rank sends its goodbye
  }
  if (!is_quorum(next.members)) {
    for (const int rank : lost) drop(rank);
    return take_over(reason + details, loop_.now());
  }
  evict(lost, reason);
  start_generation(next);
}

// A script's ranks cannot train without the rest of their site, and its launcher ends the rest of their
// machine.
void Coordinator::shrink(const std::vector<int>& lost, const std::string& reason, ErrorKind kind) {
  const Roster& roster = *policy_.roster;
  const std::vector<int> survivors = roster.survivors(succession_, lost);
  if (!contains(survivors, members_.rank())) return fail_job(reason, kind);
  if (const int machines = roster.count_machines(survivors); machines < roster.options.min_machines) {
    return fail_job(fmt::format("{}. That leaves {} of {} machines, but --min-nodes is {}", reason, machines,
                                roster.machines.size(), roster.options.min_machines),
                    kind);
  }
  std::vector<int> dropped = succession_;
  std::erase_if(dropped, [&](int rank) { return contains(survivors, rank); });
  evict(dropped, reason);
  start_generation(next_generation(dropped, reason));
}

void Coordinator::evict(const std::vector<int>& ranks, const std::string& reason) {
  for (const int rank : ranks) {
    state(rank).evicted = true;
    if (state(rank).channel) send_failure(rank, fmt::format("{}: {}", evicted_prefix, reason));
  }
}

// Each voter receives the commit before any later generation, on the same connection.
void Coordinator::count_vote(int rank, const Vote& vote) {
  if (vote.generation != generation_ || members_.failure()) return;
  for (const int voter : vote.voters) check_rank(voter);
  const auto [found, is_first] = ballots_.try_emplace(vote.ballot, Ballot{vote.voters, {}});
  std::vector<int>& missing = found->second.missing;
  if (is_first) {  // a rank whose script hangs still sends heartbeats, and no peer may be waiting for its
                   // data
    found->second.deadline = loop_.after(vote.timeout_s, [this, &missing, timeout_s = vote.timeout_s] {
      loop_.post([this, late = missing, timeout_s, generation = generation_] {
        if (generation != generation_) return;
        continue_without(late,
                         fmt::format("{} has fallen {:g} s behind the other sites", name_of(late), timeout_s),
                         "", ErrorKind::timeout);
      });
    });
  }
  std::erase(missing, rank);
  if (!missing.empty()) return;
  for (const int voter : vote.voters) {
    if (voter == members_.rank()) {
      members_.commit(vote.ballot);
    } else {
      state(voter).channel->send(MessageType::commit, pack(vote.ballot));
    }
  }
  ballots_.erase(found);
}

void Coordinator::start_generation(const Generation& next) {
  // The other ranks are about to receive a pending result.
  if (pending_result_) deliver_result(*std::exchange(pending_result_, {}));
  generation_ = next.number;
  succession_ = next.members;
  ballots_.clear();
  const std::string response = pack(members_.join_response());
  for (const RankInfo& info : next.joined) {
    RankState& joining_rank = state(info.rank);
    joining_rank.channel->send(
        MessageType::result,
        pack(RoundMessage{joining_rank.join_request->round, joining_rank.join_request->kind, response}));
    joining_rank.join_request.reset();
    joining_rank.joining = joining_rank.evicted = false;
  }
  failure_reported_ = false;
  report_timer_ = nullptr;
  recovery_timer_ = nullptr;
  Generation announcement = next;
  if (std::exchange(send_all_members_, false)) announcement.all = members_.join_response().all;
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
  } catch (const Error& error) {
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
// unless a single rank is a quorum.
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
  const bool may_run_alone = is_elastic() && policy_.min_ranks == 1;
  const bool is_isolated = !may_run_alone && !policy_.roster && others > 1 && std::ssize(silent) == others;
  if ((is_elastic() || policy_.roster) && !is_isolated) silent = timed_out;  // the others may still respond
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
