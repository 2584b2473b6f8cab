#include "world/tcp/tcp.h"

#include <algorithm>
#include <numeric>

#include "base/error.h"
#include "base/system.h"
#include "world/process_engine.h"
#include "world/tcp/rendezvous.h"
#include "world/tcp/star.h"
#include "world/tcp/tcp_wire.h"

namespace tacit {
namespace tcp {
namespace {

constexpr double told_s = 2, dial_s = 10;

std::string nothing(const std::vector<std::string>& /*parts*/) {
  return "";
}

// Manages a process's rendezvous, connections and shutdown. Called from the node's thread. Nothing is
// connected before the rendezvous.
class Tcp final : public ProcessWorld, public PositionBoard, private Links, private AcceptPolicy {
 public:
  explicit Tcp(const JobSettings& settings);
  ~Tcp() override;
  Tcp(const Tcp&) = delete;
  Tcp& operator=(const Tcp&) = delete;

  int nodes() const override { return static_cast<int>(there_.size()); }
  int first() const override { return here(); }
  std::vector<int> members() const override { return there_; }
  std::vector<int> newcomers() const override { return newcomers_; }
  long generation() const override { return generation_; }
  bool joins() const override { return joins_; }
  bool keeps_files() const override;
  std::string table() const override { return met_ ? tacit::table(members_.members()) : ""; }
  void meet(const std::vector<Fact>& given) override;
  std::string broadcast(const std::string& text) override;
  Engine& open_engine() override;
  void close_engine() override;
  void let_members_change(bool may) override;
  bool spares(int nodes) const override { return may_regroup() && this->nodes() - nodes >= settings_.least; }
  void leave() override { leaves_ = true; }
  void interrupt(const std::string& why) override { fail(rank_, why); }
  void publish_position(const Position& position) override { members_.publish(position); }
  Position position_of(int rank) override { return members_.last_heard(rank).status.position; }

 private:
  struct Dialing;

  void gather_all();
  [[noreturn]] void miss_ranks(Coordinator& centre);
  void join();

  // Returns this process's rank among the current members.
  [[nodiscard]] int here() const {
    return static_cast<int>(std::find(there_.begin(), there_.end(), rank_) - there_.begin());
  }
  [[nodiscard]] bool may_regroup() const { return may_change_ && settings_.least > 0; }
  TcpWire& begin();
  void fail_engine(std::unique_ptr<NodeProgram> program, const std::exception& error) override;
  std::string change_membership(std::unique_ptr<NodeProgram> program) override;
  [[nodiscard]] std::string regroup();
  [[nodiscard]] Patience patience() const {
    return {settings_.silence_s, settings_.timeout_s, settings_.least};
  }
  void call_member(int number, Purpose purpose, std::function<void(Called)> done);
  void keep_door() {
    if (may_regroup()) rendezvous_.keep_door([this] { return star_.centre(); });
  }
  void look();
  void drop_wire();
  void give_up(const std::exception& error);

  // ConnectionProvider and AcceptPolicy. All but fail() run on the event loop thread.
  void dial(int peer, int index) override;
  void call(const std::shared_ptr<Dialing>& dialing);
  void fail(int culprit, const std::string& what) override;
  [[nodiscard]] Hello hello() const override;
  [[nodiscard]] bool expects(const Hello& caller) override;
  void enter(AuthenticatedPeer peer) override;

  const JobSettings settings_;
  const int rank_ = settings_.identity.rank, size_ = settings_.identity.size;
  const Secret secret_;
  Membership members_;
  Loop loop_;
  bool met_ = false, joins_ = false, leaves_ = false;
  std::vector<int> there_;  // global ranks of the current members
  std::vector<int> newcomers_;
  std::uint32_t play_ = 0, generation_ = 1;
  bool may_change_ = false;
  // The members below are accessed on the event loop thread.
  Hello hello_;
  std::unique_ptr<TcpWire> wire_;
  Alarm looking_;
  Rendezvous rendezvous_;
  Star star_;
  std::optional<ProcessEngine> engine_;  // used on the caller's thread
};

Tcp::Tcp(const JobSettings& settings)
    : settings_(settings),
      secret_(secret_of(settings.environment)),
      members_(settings.identity.rank, settings.identity.size, [this] { poll(); }),
      loop_([this](const std::string& what) { fail(rank_, "I/O thread: " + what); }),
      rendezvous_(settings_, secret_, loop_, members_, *this),
      star_(loop_, members_, patience(), [this](int number, Purpose purpose, auto done) {
        call_member(number, purpose, std::move(done));
      }) {
  there_.resize(static_cast<std::size_t>(size_));
  std::iota(there_.begin(), there_.end(), 0);
  hello_.rank = static_cast<std::uint32_t>(rank_);
  hello_.size = static_cast<std::uint32_t>(size_);
  hello_.pid = static_cast<std::uint64_t>(rendezvous_.me().pid);
  hello_.incarnation = rendezvous_.me().incarnation;
  hello_.host = rendezvous_.me().host;
  hello_.job = hash_of(settings.identity.job);
  // A killed predecessor may still be considered alive, so probe longer if the launcher reports a restart. If
  // no job is found, all ranks start from scratch.
  constexpr double missed_s = 2, told_missed_s = 5;
  const bool looks = settings.least > 0 && (settings.joins || !settings.environment("TACIT_LAUNCH"));
  joins_ = looks && rendezvous_.finds_others(settings.joins ? told_missed_s : missed_s);
  // a joining rank comes last
  if (joins_) std::rotate(there_.begin() + rank_, there_.begin() + rank_ + 1, there_.end());
}

Tcp::~Tcp() {
  if (Control* const control = star_.control()) control->leave();
  loop_.stop();
}

void Tcp::meet(const std::vector<Fact>& given) {
  if (joins_ && met_) return;
  std::vector<Fact> facts = given;
  facts.push_back({"streams", fmt::format("{}", settings_.streams)});
  facts.push_back({"min_ranks", fmt::format("{}", settings_.least)});
  loop_.run([&] { hello_.facts = hash_of(pack(Introduction{{}, 0, facts})); });
  if (star_.control() == nullptr) {
    members_.introduce(rank_, rendezvous_.me(), rendezvous_.place().port);
    rank_ == 0 && !joins_ ? gather_all() : join();
  }
  const Introduction mine{rendezvous_.me(), static_cast<std::uint16_t>(rendezvous_.place().port), facts,
                          rank_};
  const std::string all = star_.control()->gather(Cause::meet, pack(mine), introduce_all);
  if (joins_) {
    loop_.run([&] { hello_.facts = hash_of(pack(Introduction{{}, 0, members_.welcome().facts})); });
  } else {
    for (const Introduction& one :
         met_ ? std::vector<Introduction>() : unpack<std::vector<Introduction>>(all))
      members_.introduce(one);
    members_.hold(facts);
  }
  met_ = true;
}

// On rank 0, waits for all other ranks to connect.
void Tcp::gather_all() {
  Coordinator* centre = nullptr;
  loop_.run([&] { centre = &star_.lead(); });
  rendezvous_.open();
  const double until_s = seconds_now() + settings_.start_s;
  while (!centre->assemble(std::min(1.0, until_s - seconds_now()))) {
    if (seconds_now() >= until_s) miss_ranks(*centre);
    rendezvous_.look_again();
  }
}

void Tcp::miss_ranks(Coordinator& centre) {
  loop_.run([&] {
    const std::vector<int> missing = centre.missing();
    std::string came;
    for (int other = 1; other < size_; ++other) {
      if (!std::binary_search(missing.begin(), missing.end(), other)) came += ", " + members_.who(other);
    }
    const std::string remarks = rendezvous_.remarks();
    centre.declare(fmt::format(
        "{} timed out after {:.3g} s at {}, port {}, waiting for {} of {}{}{}{}. Check that they are running and use the same master, port and number of processes",
        members_.who(0), settings_.start_s, rendezvous_.place().address, rendezvous_.place().port,
        name_of(missing), size_, came.empty() ? "; no rank connected" : "; connected: " + came.substr(2),
        remarks.empty() ? "" : "; rejected connections: ", remarks), ErrorKind::timeout);
  });
  throw Error(*members_.failure(), members_.failure_kind());
}

// Connects to the coordinator. Every rank also listens for connections from higher ranks.
void Tcp::join() {
  Called called = joins_ ? rendezvous_.call_centre() : rendezvous_.call_master();
  loop_.run([&] {
    const auto centre = static_cast<int>(called.hello.rank);
    members_.introduce(
        centre, {called.hello.host, "", "", static_cast<long>(called.hello.pid), called.hello.incarnation});
    star_.follow(std::move(called), joins_);
  });
}

// This function and hello() run on the event loop thread.

void Tcp::call_member(int number, Purpose purpose, std::function<void(Called)> done) {
  Hello mine = hello_;
  mine.purpose = purpose;
  mine.epoch = members_.generation().number;
  const Target target{members_.member(number).address, members_.port(number), number,
                      std::min(settings_.silence_s, dial_s)};
  rendezvous_.call(target, mine, std::move(done));
}

Hello Tcp::hello() const {
  Hello mine = hello_;
  if (rendezvous_.looks()) mine.purpose = Purpose::look;
  if (!may_regroup()) return mine;
  const int centre = star_.centre();
  mine.purpose = Purpose::join;
  mine.epoch = members_.begun().number;
  mine.centre =
      centre == rank_ ? rendezvous_.place() : Place{members_.member(centre).address, members_.port(centre)};
  return mine;
}

// A process started by hand has no local rank, so host names decide after the rendezvous.
bool Tcp::keeps_files() const {
  const bool all_are_there = std::ssize(there_) == size_;
  if ((settings_.identity.family != "flags" && all_are_there) || !met_)
    return settings_.identity.local_rank == 0;
  const auto same = [&](int rank) { return members_.member(rank).host == rendezvous_.me().host; };
  return *std::find_if(there_.begin(), there_.end(), same) == rank_;
}

std::string Tcp::broadcast(const std::string& text) {
  if (!met_) meet({});
  if (joins_) return members_.welcome().shared;
  const auto first = [](const std::vector<std::string>& parts) { return parts.front(); };
  std::string whole = star_.control()->gather(Cause::share, here() == 0 ? text : "", first);
  members_.share(whole);
  return whole;
}

// Creates the transport for one epoch and waits for all ranks to do the same.
TcpWire& Tcp::begin() {
  loop_.run([&] {
    Settings settings;
    settings.streams = settings_.streams;
    settings.epoch = hello_.epoch = ++play_;
    settings.members = there_;
    settings.rank = here();
    Links& links = *this;
    wire_ = std::make_unique<TcpWire>(loop_, members_, links, settings);
    look();
  });
  members_.on_failure([this] { wire_->wake(); });
  star_.control()->gather(Cause::begin, "", nothing);
  return *wire_;
}

// Heartbeats pass through the coordinator, so they cannot detect a broken link between two other ranks.
void Tcp::look() {
  if (!wire_) return;
  const double every_s = settings_.silence_s / TcpWire::looks;
  wire_->look(every_s);
  looking_ = loop_.after(every_s, [this] { look(); });
}

Engine& Tcp::open_engine() {
  if (!met_) meet({});
  TcpWire& wire = begin();
  return engine_.emplace(wire, Seat{here(), nodes(), settings_.timeout_s, std::chrono::steady_clock::now(),
                                    may_regroup(), [this] { poll(); }});
}

// The engine lives until all ranks have finished, because its buffers may still be in transit.
void Tcp::close_engine() {
  Status status;
  status.doing = Doing::finishing;
  status.since = status.now = engine_->now();
  wire_->publish(status);
  wire_->close();
  if (leaves_) {
    // The departure is announced on the control plane and must not overtake this rank's last average.
    const double until_s = seconds_now() + settings_.silence_s;
    while (!wire_->has_arrived() && seconds_now() < until_s)
      std::this_thread::sleep_for(std::chrono::milliseconds(5));
  } else {
    star_.control()->gather(Cause::finish, "", nothing);
  }
  engine_.reset();
  drop_wire();
}

void Tcp::fail_engine(std::unique_ptr<NodeProgram> /*program*/, const std::exception& error) {
  engine_.reset();
  if (met_) give_up(error);
  drop_wire();
}

std::string Tcp::change_membership(std::unique_ptr<NodeProgram> program) {
  try {
    if (program) {
      wire_->attach(nullptr);
      program->leave();
    }
  } catch (const std::exception& error) {
    fail_engine(std::move(program), error);
    throw;
  }
  program = nullptr;
  engine_.reset();
  std::string reason = regroup();
  drop_wire();
  return reason;
}

void Tcp::let_members_change(bool may) {
  joins_ = joins_ && may;  // this rank is now a regular member
  loop_.run([&] {
    may_change_ = may;
    star_.let_members_change(may);
    if (!may) return rendezvous_.leave_door();
    keep_door();
  });
}

// Adopts the new membership and returns the reason for the change.
std::string Tcp::regroup() {
  const Generation next = members_.take_regroup();
  there_ = next.members;
  newcomers_.clear();
  for (const Introduction& one : next.joined) newcomers_.push_back(one.rank);
  generation_ = next.number;
  play_ = plays_before(next.number);
  star_.control()->begin(next.number);
  loop_.run([this] { keep_door(); });  // the rank that was listening may have failed and be restarting
  return next.why;
}

// Destroys the transport, which stops its connection attempts and callbacks.
void Tcp::drop_wire() {
  members_.on_failure(nullptr);
  loop_.run([&] { wire_ = nullptr; });
}

// Reports this rank's own failure and waits briefly for it to be broadcast.
void Tcp::give_up(const std::exception& error) {
  if (members_.failure()) return;
  star_.control()->fail(rank_, error.what(), play_, kind_for_peers(error));
  members_.fails_within(told_s);
}

void Tcp::fail(int culprit, const std::string& what) {
  loop_.post([this, culprit, what] {
    if (star_.control() != nullptr) star_.control()->fail(culprit, what, hello_.epoch);
  });
}

bool Tcp::expects(const Hello& caller) {
  if (caller.purpose != Purpose::data)
    return star_.control() == nullptr ? caller.purpose == Purpose::look : star_.leads() || may_regroup();
  return wire_ && caller.epoch == hello_.epoch && caller.facts == hello_.facts &&
         wire_->is_called_by(static_cast<int>(caller.rank)) && caller.index < settings_.streams;
}

void Tcp::enter(AuthenticatedPeer peer) {
  const Hello& caller = peer.hello;
  if (caller.purpose != Purpose::data) {
    rendezvous_.heard(caller);
    return caller.purpose == Purpose::look ? void() : star_.enter(std::move(peer));
  }
  if (wire_) wire_->adopt(static_cast<int>(peer.hello.rank), peer.hello.index, std::move(peer.stream));
}

// A data connection that is being established.
struct Tcp::Dialing {
  Hello mine;
  int peer;
  double until_s = seconds_now() + dial_s;
  Alarm pause = nullptr;
  int calls = 0;
};

void Tcp::dial(int peer, int index) {
  Hello mine = hello_;
  mine.purpose = Purpose::data;
  mine.index = static_cast<std::uint16_t>(index);
  call(std::make_shared<Dialing>(Dialing{mine, peer}));
}

// Retries for a while: heartbeats would reveal a dead peer, so its listener may just be overloaded.
void Tcp::call(const std::shared_ptr<Dialing>& dialing) {
  const auto over = [this, dialing] { return !wire_ || dialing->mine.epoch != hello_.epoch; };
  if (over()) return;
  const Target target{members_.member(dialing->peer).address, members_.port(dialing->peer), dialing->peer,
                      std::max(1.0, dialing->until_s - seconds_now())};
  rendezvous_.call(target, dialing->mine, [this, dialing, over](Called called) {
    if (over()) return;
    if (called.stream) return wire_->adopt(dialing->peer, dialing->mine.index, std::move(called.stream));
    if (called.final || seconds_now() > dialing->until_s) {
      return fail(dialing->peer, "cannot connect to it: " + called.why);
    }
    dialing->pause = loop_.after(pause_s(++dialing->calls, rank_), [this, dialing] { call(dialing); });
  });
}

}  // namespace

std::unique_ptr<World> make_world(const JobSettings& settings) {
  if (settings.identity.size == 1) return make_alone();
  return std::make_unique<Tcp>(settings);
}

}  // namespace tcp

namespace world {

std::unique_ptr<World> make_tcp(Args& args) {
  return tcp::make_world(tcp::job_settings(args));
}

}  // namespace world
}  // namespace tacit
