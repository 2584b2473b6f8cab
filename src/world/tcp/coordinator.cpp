#include "world/tcp/coordinator.h"

#include <algorithm>
#include <utility>

#include "base/error.h"
#include "base/system.h"

namespace tacit::tcp {
namespace {

constexpr std::size_t longest_failure = 60000;
// Budget for status digests, in bytes per tick.
constexpr std::size_t digest_bytes = 250000;

bool same_deed(const Status& a, const Status& b) {
  return a.doing == b.doing && a.step == b.step && a.phase == b.phase && a.since == b.since &&
         a.bytes == b.bytes;
}

}  // namespace

// The coordinator's view of one rank.
struct Coordinator::RankState {
  [[nodiscard]] bool listens() const { return channel && !left && !lost; }

  std::unique_ptr<ControlChannel> channel;  // null if not connected, and for the coordinator itself
  int silent_ticks = 0;
  bool left = false;  // has sent a goodbye
  bool lost = false;  // has been evicted
  // Has restarted and is not a member yet. `join_request` holds its request once received.
  bool comes = false;
  std::optional<Part> entry;
  double blamed_at_s = -1e9;
  std::optional<Part> part;  // for the current round
  Status status;             // last reported status
  int unmoved_ticks = 0;     // ticks since the status last changed
};

Coordinator::Coordinator(Scheduler& loop, Membership& members, const Patience& patience,
                         std::function<void(std::vector<int> away)> look)
    : Control(loop, members, patience), line_(members.generation().members), look_(std::move(look)) {
  for (int rank = 0; rank < members.size(); ++rank) ranks_.push_back(std::make_unique<RankState>());
}

Coordinator::~Coordinator() = default;

bool Coordinator::assemble(double seconds) {
  return members_.wait([this] { return present_ == members_.size(); }, seconds);
}

std::vector<int> Coordinator::missing() const {
  std::vector<int> ranks;
  for (int rank = 0; rank < members_.size(); ++rank) {
    if (rank != members_.rank() && !state(rank).lost && !state(rank).channel) ranks.push_back(rank);
  }
  return ranks;
}

// Returns the reason for rejecting a client, or "" to accept it.
std::string Coordinator::refusal_of(const AuthenticatedPeer& peer) const {
  const Hello& hello = peer.hello;
  const std::string who = fmt::format("host {}, pid {}, at {}", hello.host, hello.pid, peer.address);
  if (hello.size != ranks_.size() || hello.rank >= ranks_.size()) {
    return fmt::format(
        "rank 0 expects {} processes, but {} are expected by rank {} ({}); all ranks must be given the same number",
        ranks_.size(), hello.size, hello.rank, who);
  }
  const auto rank = static_cast<int>(hello.rank);
  const bool joins = hello.purpose == Purpose::join;
  if (joins && !assembled_)
    return fmt::format("rank {} ({}) was restarted before the rendezvous completed", rank, who);
  if (joins && !goes_on()) {
    return fmt::format(
        "rank {} ({}) cannot join: the job is finishing or does not allow membership changes", rank,
        who);
  }
  const bool is_back = assembled_ && !joins && hello.incarnation == members_.member(rank).incarnation;
  if (is_back && patience_.least > 0 && !state(rank).lost) return goes_on() ? "" : "the job is finishing";
  if (!joins && (state(rank).lost || awaits()))
    return fmt::format("{}, according to {}", left_behind, members_.who(members_.rank()));
  if (rank == members_.rank() || (state(rank).channel && (!joins || lives(rank)))) {
    return fmt::format("two processes claim rank {}: {} and {}; each process needs a unique rank",
                       rank, members_.who(rank), who);
  }
  return "";
}

void Coordinator::enter(AuthenticatedPeer peer) {
  const Hello& hello = peer.hello;
  const bool joins = hello.purpose == Purpose::join;
  if (said_goodbye_ && goes_on()) return turn_away(std::move(peer), "");  // it will find the next coordinator
  if (const std::string why = refusal_of(peer); !why.empty()) {
    turn_away(std::move(peer), why);
    if (!assembled_ && !awaits()) declare(why, ErrorKind::invalid_argument);
    return;
  }
  const auto rank = static_cast<int>(hello.rank);
  if (joins) {
    if (!state(rank).lost) go_on_without({rank}, members_.who(rank) + " was restarted");
    connect(rank, std::move(peer.stream));
    state(rank).lost = state(rank).comes = true;
    return;
  }
  if (!assembled_)
    members_.introduce(rank, {hello.host, peer.address, "", static_cast<long>(hello.pid), hello.incarnation});
  connect(rank, std::move(peer.stream));
  if (const auto failure = members_.failure())
    state(rank).channel->say(MessageType::failed, pack(Complaint{.culprit = rank, .what = *failure, .kind = members_.failure_kind()}));
  members_.change([this] { ++present_; });
  if (assembled_ && !awaits()) {
    tells_all_ = true;
    return go_on_without({}, members_.who(rank) + " reconnected after losing its connection");
  }
  if (awaits()) return await_members();
  assembled_ = missing().empty();
}

void Coordinator::succeed(const std::string& why, double since_s) {
  const std::vector<int> newest = std::exchange(line_, members_.begun().members);
  line_.erase(line_.begin(), std::find(line_.begin(), line_.end(), members_.rank()));
  for (const int rank : newest) {  // include ranks that have joined since
    if (state(rank).listens() && std::find(line_.begin(), line_.end(), rank) == line_.end())
      line_.push_back(rank);
  }
  for (int rank = 0; rank < members_.size(); ++rank) {
    if (state(rank).channel && !state(rank).channel->open()) drop(rank);
    state(rank).lost = state(rank).comes || std::find(line_.begin(), line_.end(), rank) == line_.end();
  }
  assembled_ = true;
  generation_ = std::max(generation_, members_.generation().number);
  tells_all_ = true;
  awaited_since_s_ = since_s;

  let_members_change(true);
  awaited_why_ = why;
  awaiting_ = loop_.after(0, [this] { await_members(); });
}

// Evicts ranks that do not reconnect in time. Waits longer if the quorum depends on them or on newly started
// ranks, since a missing rank may not have detected the old coordinator's failure yet, or may have connected
// to a competing coordinator.
void Coordinator::await_members() {
  constexpr double grace_s = 1.5;
  constexpr int most_silences = 4;
  awaiting_ = nullptr;
  const std::vector<int> missed = missing(), last = members_.generation().members;
  const Generation next = next_without(missed, "");
  const auto here = std::ssize(next.members);
  // Some ranks may have been evicted before a generation without them could start.
  const bool all = std::find_first_of(missed.begin(), missed.end(), last.begin(), last.end()) == missed.end();
  const bool enough = here >= patience_.least;
  const bool without_new_ones = here - std::ssize(next.joined) >= patience_.least;
  const double waited_s = loop_.now() - awaited_since_s_;
  const double others_need_s =
      without_new_ones ? std::min(grace_s, patience_.silence_s) : 1.5 * patience_.silence_s;
  if (enough && (all || waited_s >= others_need_s)) return go_on_without(missed, awaited_why_);
  if (!enough && waited_s > most_silences * patience_.silence_s) {
    return declare(fmt::format("{}\nonly {} of {} ranks remain, but {} are required to continue; see `min_ranks`",
                               awaited_why_, here, members_.size(), patience_.least));
  }
  awaiting_ = loop_.after(tick_s_, [this] { await_members(); });
  if (without_new_ones || waited_s <= grace_s || !look_) return;
  std::vector<int> away = members_.begun().members;
  std::erase_if(away, [this](int rank) { return rank == members_.rank() || state(rank).channel; });
  look_(away);
}

// Each client closes its connection when it receives the redirect.
void Coordinator::retire(int centre) {
  Control::retire(centre);
  story_ = awaiting_ = nullptr;
  retired_ = true;
  say_to_all(MessageType::bye, pack(centre));
}

// Discards the rank's connection. The rank may reconnect.
void Coordinator::drop(int rank) {
  state(rank).part.reset();
  state(rank).entry.reset();
  state(rank).comes = false;
  loop_.post([channel = std::shared_ptr<ControlChannel>(std::move(state(rank).channel))] {});
}

// A killed rank's connection closes before its replacement can connect.
bool Coordinator::lives(int rank) const {
  constexpr double lately_s = 1;
  return !state(rank).lost && state(rank).silent_ticks * tick_s_ < lately_s;
}

void Coordinator::connect(int rank, std::unique_ptr<Stream> stream) {
  const ControlChannel::Callbacks callbacks{
      [this, rank](MessageType type, std::string_view text) { hear(rank, type, text); },
      [this, rank](const std::string& end) { lose(rank, end); }, [this] { hand_out_once_said(); }};
  state(rank).channel = std::make_unique<ControlChannel>(std::move(stream), callbacks);
  state(rank).left = state(rank).comes = false;
  state(rank).entry.reset();
  state(rank).silent_ticks = 0;
}

// Admits a rank to a running job if its configuration matches.
void Coordinator::admit(int rank, const Part& part) {
  std::optional<std::string> refusal = members_.failure();
  if (!goes_on() || is_done()) refusal = "the job is finishing";
  const Welcome welcome = members_.welcome();
  std::vector<Introduction> all = welcome.all;
  for (Introduction& one : all) one.facts = welcome.facts;
  Introduction& who = all[static_cast<std::size_t>(rank)];
  who = unpack<Introduction>(part.text);
  who.rank = rank;
  for (Introduction& one : all)
    std::erase_if(one.facts, [](const Fact& fact) { return fact.name == "resume"; });
  const ErrorKind kind = refusal ? ErrorKind::peer_lost : ErrorKind::invalid_argument;
  if (!refusal) refusal = difference(all);
  if (refusal) return state(rank).channel->say(MessageType::failed, pack(Complaint{.culprit = rank, .what = *refusal, .kind = kind}));
  members_.introduce(who);
  state(rank).entry = part;
  go_on_without({}, "");
}

void Coordinator::hear(int rank, MessageType type, std::string_view text) {
  if (retired_) return;
  RankState& from = state(rank);
  if (from.comes && type == MessageType::part) return admit(rank, unpack<Part>(text));
  if (from.lost) return;
  from.silent_ticks = 0;
  switch (type) {
    case MessageType::beat: {
      const auto status = unpack<Status>(text);
      if (!same_deed(status, from.status)) from.unmoved_ticks = 0;
      from.status = status;
      return members_.heard(rank, status, 0);
    }
    case MessageType::part: return take(rank, unpack<Part>(text));
    case MessageType::failed: {
      const auto complaint = unpack<Complaint>(text);
      must_exist(complaint.culprit);
      return report(complaint, rank);
    }
    case MessageType::bye:
      if (std::exchange(from.left, true)) return;
      if (!said_goodbye_) from.channel->say(MessageType::bye, "");
      if (goes_on()) go_on_without({rank}, members_.who(rank) + " has left");
      return tell_if_alone();
    case MessageType::digest:
    case MessageType::members:
    case MessageType::whole: break;
  }
  tacit::fail("it sent a message type reserved for the coordinator");
}

// A client that has not contributed yet may have timed out and will reconnect.
void Coordinator::lose(int rank, const std::string& why) {
  if (retired_) return drop(rank);
  RankState& lost = state(rank);
  if (!assembled_ && !lost.part) {
    members_.change([this] { --present_; });
    drop(rank);
  } else if (lost.comes) {
    drop(rank);
  } else if (!lost.left && !lost.lost) {
    go_on_without({rank}, death(rank, why), last(rank));
  }
  tell_if_alone();
}

// A rank's own error is the most informative, so a rank reported by a peer gets a moment to send it. If the
// rank is alive, the connection between the two may have been reset: a new generation reopens all
// connections, and the rank is evicted only if it is reported again.
void Coordinator::report(const Complaint& complaint, int reporter) {
  RankState& culprit = state(complaint.culprit);
  if (reporter == complaint.culprit)
    return go_on_without({reporter}, members_.who(reporter) + " failed: " + complaint.what, "", complaint.kind);
  // Ignore reports from an earlier generation or during a membership change.
  const bool earlier = complaint.play < plays_before(generation_) || culprit.lost || awaits();
  if (earlier || (std::exchange(complained_, true) && !complaint.certain)) return;
  constexpr double story_s = 0.5;
  story_ = loop_.after(complaint.certain ? 0 : story_s, [this, complaint, reporter, &culprit] {
    constexpr double soon_s = 60;
    const bool again = loop_.now() - std::exchange(culprit.blamed_at_s, loop_.now()) < soon_s;
    const std::vector<int> lost(again || !goes_on() ? 1 : 0, complaint.culprit);
    go_on_without(lost,
                  fmt::format("{}: {}, as reported by {}", members_.who(complaint.culprit), complaint.what,
                              members_.who(reporter)),
                  last(complaint.culprit));
  });
}

// Returns the next generation: the surviving ranks followed by the joining ranks.
Generation Coordinator::next_without(const std::vector<int>& lost, const std::string& why) const {
  Generation next{generation_ + 1, {}, why};
  for (const int rank : line_) {
    const bool goes = std::find(lost.begin(), lost.end(), rank) != lost.end();
    if (!goes && !state(rank).lost) next.members.push_back(rank);
  }
  for (int rank = 0; rank < members_.size(); ++rank) {
    if (!state(rank).entry) continue;
    next.members.push_back(rank);
    next.joined.push_back(unpack<Introduction>(state(rank).entry->text));
    next.joined.back().rank = rank;
    next.joined.back().facts.clear();
    next.why += fmt::format("{}{} has joined", next.why.empty() ? "" : "; ", members_.who(rank));
  }
  return next;
}

// Starts a new generation without `lost` if a quorum remains. `details` is appended to the error if the job
// fails.
void Coordinator::go_on_without(const std::vector<int>& lost, const std::string& why,
                                const std::string& story, ErrorKind kind) {
  // the others will replace this coordinator too
  if (members_.failure() || (said_goodbye_ && goes_on())) return;
  if (!goes_on()) return declare(why + story, kind);
  if (awaits()) {
    for (const int rank : lost) drop(rank);
    return;
  }
  if (is_done()) {
    for (const int rank : lost) state(rank).lost = true;
    return hand_out_once_said();
  }
  const Generation next = next_without(lost, why);
  if (next.members.empty() || next.members.front() != members_.rank()) {
    return members_.fail(why + story, kind);  // the others continue once this rank sends its goodbye
  }
  if (std::ssize(next.members) < patience_.least) {
    for (const int rank : lost) drop(rank);
    return succeed(why + story, loop_.now());
  }
  for (const int rank : lost) {
    state(rank).lost = true;
    const Complaint told{rank, fmt::format("{}: {}", left_behind, why)};
    if (state(rank).channel) state(rank).channel->say(MessageType::failed, pack(told));
  }
  begin(next);
}

void Coordinator::begin(const Generation& next) {
  if (whole_) hand_out(*std::exchange(whole_, {}));  // the other ranks are about to receive it
  generation_ = next.number;
  line_ = next.members;
  const std::string welcome = pack(members_.welcome());
  for (const Introduction& one : next.joined) {
    RankState& newcomer = state(one.rank);
    newcomer.channel->say(MessageType::whole,
                          pack(Part{newcomer.entry->round, newcomer.entry->cause, welcome}));
    newcomer.entry.reset();
    newcomer.comes = newcomer.lost = false;
  }
  complained_ = false;
  story_ = nullptr;
  awaiting_ = nullptr;
  Generation said = next;
  if (std::exchange(tells_all_, false)) said.all = members_.welcome().all;
  const std::string text = pack(said);
  for (const auto& one : ranks_) {
    one->part.reset();
    one->unmoved_ticks = 0;
    if (one->listens()) one->channel->say(MessageType::members, text);
  }
  members_.regroup(next);
}

void Coordinator::declare(const std::string& what, ErrorKind kind) {
  if (members_.failure()) return;
  const std::string text = what.substr(0, longest_failure);
  members_.fail(text, kind);
  say_to_all(MessageType::digest, digest());
  say_to_all(MessageType::failed, pack(Complaint{.what = text, .kind = kind}));
}

void Coordinator::contribute(const Part& part, const Answer& answer) {
  answer_ = answer;
  take(members_.rank(), part);
}

void Coordinator::take(int rank, Part part) {
  // Ignore contributions from an earlier generation or during a membership change.
  if (awaits() || part.round <= std::max(rounds_before(generation_), completed_)) return;
  for (int other = 0; other < members_.size(); ++other) {
    const auto& there = state(other).part;
    if (!there || (there->round == part.round && there->cause == part.cause)) continue;
    return declare(fmt::format("{} is waiting {} while {} is waiting {}; all ranks must run the same program",
                               members_.who(rank), name_of(part.cause), members_.who(other),
                               name_of(there->cause)), ErrorKind::other);
  }
  for (const auto& one : ranks_) one->unmoved_ticks = 0;
  state(rank).part = std::move(part);
  if (std::all_of(ranks_.begin(), ranks_.end(), [](const auto& one) { return one->part || one->lost; }))
    complete();
}

void Coordinator::complete() {
  Part whole = *state(members_.rank()).part;
  completed_ = whole.round;
  std::vector<std::string> parts;
  for (const int rank : members_.generation().members) {
    if (!state(rank).part) return declare(members_.who(rank) + " was lost at the end of the run");
    parts.push_back(std::move(state(rank).part->text));
    state(rank).part.reset();
  }
  try {
    whole.text = answer_(parts);
    say_to_all(MessageType::beat, beat());
    say_to_all(MessageType::whole, pack(whole));
  } catch (const Error& error) {
    return declare(error.what(), error.kind());
  }
  whole_ = std::move(whole);
  hand_out_once_said();
}

// Sends first, because the coordinator's process may exit without a goodbye as soon as it has the result.
void Coordinator::hand_out_once_said() {
  const auto said = [](const auto& one) { return !one->listens() || one->channel->unsaid() == 0; };
  if (whole_ && std::all_of(ranks_.begin(), ranks_.end(), said)) hand_out(*std::exchange(whole_, {}));
}

void Coordinator::say_goodbye() {
  said_goodbye_ = true;
  for (const auto& one : ranks_) {
    if (one->listens()) one->channel->say(MessageType::bye, "");
  }
}

// Stays available after a failed rendezvous, so that late ranks receive the error too.
bool Coordinator::alone() const {
  if (!assembled_ && members_.failure()) return false;
  return std::none_of(ranks_.begin(), ranks_.end(),
                      [](const auto& one) { return one->listens() && one->channel->open(); }) &&
         std::none_of(turned_away_.begin(), turned_away_.end(), [](const auto& one) { return one->open(); });
}

void Coordinator::tick() {
  ++ticks_;
  if (members_.failure() || said_goodbye_) return;
  const std::size_t everybody = ranks_.size() * ranks_.size() * sizeof(Heard);
  const bool in_full = ticks_ % (1 + everybody / digest_bytes) == 0;
  const std::string all = in_full ? digest() : "", mine = beat();
  for (const auto& one : ranks_) {
    if (!(one->listens() || one->comes) || one->channel->unsaid() > 0) continue;
    one->channel->say(MessageType::beat, mine);
    if (in_full) one->channel->say(MessageType::digest, all);
  }
  watch();
  watch_round();
}

// If all peers time out at once, the coordinator assumes that it is the one that was partitioned and exits,
// unless a single rank is a quorum.
void Coordinator::watch() {
  std::vector<int> silent, gone;
  int others = 0;
  for (int rank = 0; rank < members_.size(); ++rank) {
    RankState& one = state(rank);
    if (!one.listens()) continue;
    ++others;
    if (++one.silent_ticks > most_ticks()) gone.push_back(rank);
    if (one.silent_ticks > most_ticks() / 2) silent.push_back(rank);
  }
  if (gone.empty()) return;
  const bool may_run_alone = goes_on() && patience_.least == 1;
  const bool all = !may_run_alone && others > 1 && std::ssize(silent) == others;
  if (goes_on() && !all) silent = gone;  // the others may still respond
  std::string lines = ". Last known status:";
  for (const int rank : silent) lines += "\n" + members_.last(rank);
  const std::string whom = silent.size() == 1 ? members_.who(silent.front()) : name_of(silent);
  const int own = members_.rank();
  const std::string cut_off = " receives no heartbeats from any other rank: it is disconnected from the network";
  go_on_without(all ? std::vector{own} : silent, all ? members_.who(own) + cut_off : whom + ": " + silence(),
                lines + elastic_hint());
  for (const int rank : silent) state(rank).left = true;  // do not wait for its goodbye
}

// Late ranks do not time out as long as one of them makes progress.
void Coordinator::watch_round() {
  const auto there =
      std::find_if(ranks_.begin(), ranks_.end(), [](const auto& one) { return one->part.has_value(); });
  if (there == ranks_.end()) return;
  const std::string_view cause = name_of((*there)->part->cause);
  std::vector<int> late;
  bool moving = false;
  for (int rank = 0; rank < members_.size(); ++rank) {
    RankState& one = state(rank);
    if (one.part || one.lost) continue;
    if (one.left) {
      return go_on_without(
          {rank}, fmt::format("{} left the job while other ranks were waiting {}; see its output for the reason",
                              members_.who(rank), cause));
    }
    late.push_back(rank);
    const bool own = rank == members_.rank();
    const Status status = own ? members_.mine() : one.status;
    if (own && !same_deed(status, std::exchange(one.status, status))) one.unmoved_ticks = 0;
    moving = moving || ++one.unmoved_ticks <= patience_.timeout_s / tick_s_;
  }
  if (moving || late.empty()) return;
  std::string lines = ". Last known status:";
  for (const int rank : late)
    lines += "\n" + (rank == members_.rank() ? members_.who(rank) : members_.last(rank));
  go_on_without(
      late,
      fmt::format("timed out after {:.0f} s waiting for {} {}; see `timeout_s`", patience_.timeout_s, name_of(late), cause),
      lines, ErrorKind::timeout);
}

void Coordinator::say_to_all(MessageType type, const std::string& text) {
  for (const auto& one : ranks_) {
    if (one->channel) one->channel->say(type, text);
  }
}

std::string Coordinator::digest() const {
  std::vector<Heard> all;
  for (int rank = 0; rank < members_.size(); ++rank) {
    if (state(rank).channel && !state(rank).lost) all.push_back(members_.last_heard(rank));
  }
  return pack(all);
}

}  // namespace tacit::tcp
