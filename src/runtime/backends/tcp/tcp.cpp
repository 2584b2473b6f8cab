#include "backends/tcp/tcp.h"

#include <algorithm>
#include <map>

#include "backends/process_engine.h"
#include "backends/tcp/channels.h"
#include "backends/tcp/membership/control_plane.h"
#include "backends/tcp/membership/rendezvous.h"
#include "backends/tcp/store_port.h"
#include "backends/tcp/transport/tcp_transport.h"
#include "base/bytes.h"
#include "base/error.h"
#include "base/system.h"

namespace tacit::tcp {
namespace {

constexpr double report_timeout_s = 2, dial_timeout_s = 10;

std::string empty_result(const std::vector<std::string>& /*parts*/) {
  return "";
}

Secret secret_of_ranks(const JobSettings& settings) {
  return settings.local ? Secret{sha256(settings.local->roster.key), true}
                        : secret_or_local(settings.environment);
}

FailurePolicy policy_of(const JobSettings& settings) {
  FailurePolicy policy{settings.heartbeat_timeout_s, settings.timeout_s, settings.min_ranks,
                       settings.describes_status};
  if (settings.local && settings.local->roster.options.min_machines > 0)
    policy.roster = settings.local->roster;
  return policy;
}

// Manages a process's rendezvous, connections and shutdown. Called from the node's thread. Nothing is
// connected before the rendezvous.
class TcpBackend final : public ProcessBackend,
                         public PositionStore,
                         public Job,
                         private ConnectionProvider,
                         private AcceptPolicy {
 public:
  explicit TcpBackend(const JobSettings& settings);
  ~TcpBackend() override;

  int nodes() const override { return static_cast<int>(active_ranks_.size()); }
  int first_rank() const override { return current_rank(); }
  std::vector<int> members() const override { return active_ranks_; }
  std::vector<int> joined_members() const override { return joined_ranks_; }
  long generation() const override { return generation_; }
  bool is_joining() const override { return joining_; }
  bool writes_host_files() const override;
  std::vector<Member> processes() const override;
  void rendezvous(const std::vector<ConfigEntry>& entries) override;
  std::string broadcast(const std::string& text) override;
  Engine& open_engine() override;
  void close_engine() override;
  void set_elastic(bool enabled) override;
  bool tolerates_loss_of(int nodes) const override {
    return is_elastic() && this->nodes() - nodes >= settings_.min_ranks;
  }
  void leave() override { leaving_ = true; }
  void interrupt(const std::string& reason) override { fail(rank_, reason); }
  void publish_position(const Position& position) override { members_.publish(position); }
  Position position_of(int rank) override { return members_.last_report(rank).status.position; }

  // Job.
  void join_as_job();
  int open_channel(int peer, const std::string& name) override;
  void connect(int peer, const std::string& name, StreamCallback done) override;
  EventLoop& event_loop() override { return loop_; }
  Store store() override;
  void check(double seconds) override {
    if (members_.fails_within(seconds)) throw RuntimeError(*members_.failure(), ErrorKind::peer_lost);
  }
  void abort(const std::string& reason) override { report_failure(RuntimeError(reason)); }
  void restart() override { report_own_failure("it restarts the job", ErrorKind::planned_restart); }
  bool is_restarting() const override { return members_.failure_kind() == ErrorKind::planned_restart; }
  void end() override;
  bool may_shrink() const override { return policy_of(settings_).roster.has_value(); }
  Generation latest_generation() const override { return members_.generation(); }
  void vote(const Vote& vote) override {
    loop_.post([this, vote] { control_plane_.control()->vote(vote); });
  }
  Outcome await_outcome(const Vote& vote, double seconds) override {
    return members_.await_outcome(vote, seconds);
  }
  void report(int peer, std::uint32_t generation, const std::string& reason, ErrorKind kind) override {
    control_plane_.control()->fail(peer, reason, epoch_base(generation), kind);
  }

 private:
  void dial_channel(ConnectionKind purpose, int peer, const Hash& key, const StreamCallback& done);
  void check_peer(int peer) const;
  void await_ranks();
  void report_own_failure(const std::string& message, ErrorKind kind);
  [[noreturn]] void fail_missing_ranks(Coordinator& coordinator);
  void join();

  // Returns this process's rank among the current members.
  [[nodiscard]] int current_rank() const {
    return static_cast<int>(std::ranges::find(active_ranks_, rank_) - active_ranks_.begin());
  }
  [[nodiscard]] bool is_elastic() const { return elastic_ && settings_.min_ranks > 0; }
  void fail_engine(std::unique_ptr<NodeState> program, const std::exception& error) override;
  std::string change_membership(std::unique_ptr<NodeState> program) override;
  void dial_member(int global_rank, ConnectionKind purpose, std::function<void(DialResult)> done);
  void advertise() {
    if (is_elastic()) rendezvous_->start_advertising();
  }
  void check_links();
  void report_failure(const std::exception& error);
  void begin_epoch();
  void destroy_transport();

  // ConnectionProvider and AcceptPolicy. All but fail() run on the event loop thread.
  void dial(int peer, int index) override;
  void try_dial(int peer, const Hello& local, double until_s, int attempt);
  void fail(int failed_rank, const std::string& message) override;
  [[nodiscard]] Hello hello() const override;
  [[nodiscard]] bool accepts(const Hello& client) override;
  void on_connected(AuthenticatedPeer peer) override;

  const JobSettings settings_;
  const int rank_ = settings_.identity.rank, size_ = settings_.identity.size;
  const Secret secret_;
  Membership members_;
  EventLoop loop_;
  bool rendezvous_done_ = false, joining_ = false, leaving_ = false;
  std::vector<int> active_ranks_ = members_.generation().members;  // global ranks of the current members
  std::vector<int> joined_ranks_;
  std::uint32_t epoch_ = 0, generation_ = 1;
  bool elastic_ = false;
  // The members below are accessed on the event loop thread.
  Hello hello_;
  std::unique_ptr<TcpTransport> transport_;
  Timer link_check_timer_;
  std::map<std::pair<int, int>, Timer> retry_timers_;  // by peer and stream
  std::list<Timer> channel_timers_;
  ControlPlane control_plane_;
  std::optional<Rendezvous> rendezvous_;
  Channels channels_{loop_, rank_, std::bind_front(&TcpBackend::dial_channel, this, ConnectionKind::channel)};
  std::optional<StorePort> store_;
  std::optional<ProcessEngine> engine_;  // used on the caller's thread
};

TcpBackend::TcpBackend(const JobSettings& settings)
    : settings_(settings),
      secret_(secret_of_ranks(settings)),
      members_(settings.identity.rank, settings.identity.size, [this] { poll(); }),
      loop_([this](const std::string& message) { fail(rank_, "I/O thread: " + message); }),
      control_plane_(loop_, members_, policy_of(settings), std::bind_front(&TcpBackend::dial_member, this)) {
  hello_.rank = static_cast<std::uint32_t>(rank_);
  hello_.size = static_cast<std::uint32_t>(size_);
  hello_.job = sha256(settings.identity.job);
  try {
    loop_.run([this] {  // so that no client is served before the rendezvous exists
      rendezvous_.emplace(
          Rendezvous::Dependencies{settings_, secret_, loop_, members_, control_plane_, *this});
      hello_.pid = static_cast<std::uint64_t>(rendezvous_->self().pid);
      hello_.incarnation = rendezvous_->self().incarnation;
      hello_.host = rendezvous_->self().host;
    });
    joining_ = rendezvous_->find_running_job();
  } catch (...) {
    loop_.stop();
    throw;
  }
  if (joining_)  // a joining rank comes last
    std::rotate(active_ranks_.begin() + rank_, active_ranks_.begin() + rank_ + 1, active_ranks_.end());
}

TcpBackend::~TcpBackend() {
  if (ControlEndpoint* const control = control_plane_.control()) control->leave();
  loop_.stop();
}

void TcpBackend::rendezvous(const std::vector<ConfigEntry>& entries) {
  if (joining_ && rendezvous_done_) return;
  std::vector<ConfigEntry> config = entries;
  config.push_back({"streams", fmt::format("{}", settings_.streams)});
  config.push_back({"min_ranks", fmt::format("{}", settings_.min_ranks)});
  loop_.run([&] { hello_.config_hash = sha256(pack(RankInfo{{}, 0, config})); });
  if (control_plane_.control() == nullptr) {
    members_.set_member(rank_, rendezvous_->self(), rendezvous_->endpoint().port);
    rank_ == 0 && !joining_ ? await_ranks() : join();
  }
  const RankInfo local{rendezvous_->self(), static_cast<std::uint16_t>(rendezvous_->endpoint().port), config,
                       rank_};
  const std::string all =
      control_plane_.control()->run_round(RoundKind::rendezvous, pack(local), combine_rank_infos);
  if (joining_) {
    loop_.run([&] { hello_.config_hash = sha256(pack(RankInfo{{}, 0, members_.join_response().config})); });
  } else {
    if (!rendezvous_done_) {
      for (const RankInfo& info : unpack<std::vector<RankInfo>>(all)) members_.set_member(info);
    }
    members_.set_config(config);
  }
  rendezvous_done_ = true;
}

// On rank 0, waits for all other ranks to connect.
void TcpBackend::await_ranks() {
  Coordinator* coordinator = nullptr;
  loop_.run([&] { coordinator = &control_plane_.lead(); });
  rendezvous_->open();
  const double until_s = monotonic_seconds() + settings_.start_timeout_s;
  while (!coordinator->wait_for_ranks(std::min(1.0, until_s - monotonic_seconds()))) {
    if (monotonic_seconds() >= until_s) fail_missing_ranks(*coordinator);
    rendezvous_->check_not_running();
  }
}

void TcpBackend::fail_missing_ranks(Coordinator& coordinator) {
  loop_.run([&] {
    const std::vector<int> missing = coordinator.missing();
    std::string connected;
    for (int other = 1; other < size_; ++other) {
      if (!std::binary_search(missing.begin(), missing.end(), other))
        connected += ", " + members_.describe_rank(other);
    }
    const std::string rejections = rendezvous_->rejection_summary();
    coordinator.fail_job(
        fmt::format("{} timed out after {:.3g} s at {}, port {}, waiting for {} of {}{}{}{}. Check that they "
                    "are running and use the same master, port and number of processes",
                    members_.describe_rank(0), settings_.start_timeout_s, rendezvous_->endpoint().address,
                    rendezvous_->endpoint().port, name_of(missing), size_,
                    connected.empty() ? "; no rank connected" : "; connected: " + connected.substr(2),
                    rejections.empty() ? "" : "; rejected connections: ", rejections),
        ErrorKind::timeout);
  });
  throw RuntimeError(*members_.failure(), members_.failure_kind());
}

// Connects to the coordinator. Every rank also listens for connections from higher ranks.
void TcpBackend::join() {
  DialResult result = joining_ ? rendezvous_->connect_to_coordinator() : rendezvous_->connect_to_master();
  loop_.run([&] {
    const auto coordinator = static_cast<int>(result.hello.rank);
    members_.set_member(coordinator, {result.hello.host, "", "", static_cast<long>(result.hello.pid),
                                      result.hello.incarnation});
    control_plane_.follow(std::move(result), joining_);
  });
}

// Runs on the event loop thread.
void TcpBackend::dial_member(int global_rank, ConnectionKind purpose, std::function<void(DialResult)> done) {
  Hello local = hello_;
  local.purpose = purpose;
  local.epoch = members_.generation().number;
  rendezvous_->dial(global_rank, std::min(settings_.heartbeat_timeout_s, dial_timeout_s), local,
                    std::move(done));
}

Hello TcpBackend::hello() const {
  Hello local = hello_;
  if (is_elastic()) {
    const int coordinator = control_plane_.coordinator_rank();
    local.purpose = ConnectionKind::join;
    local.epoch = members_.started_generation().number;
    local.coordinator = {members_.member(coordinator).address, members_.port(coordinator)};
  }
  rendezvous_->complete(local);
  return local;
}

// A process started by hand has no local rank, so host names decide after the rendezvous.
bool TcpBackend::writes_host_files() const {
  const bool all_present = std::ssize(active_ranks_) == size_;
  if ((settings_.identity.launcher != "flags" && all_present) || !rendezvous_done_)
    return settings_.identity.local_rank == 0;
  const auto same = [&](int rank) { return members_.member(rank).host == rendezvous_->self().host; };
  return *std::find_if(active_ranks_.begin(), active_ranks_.end(), same) == rank_;
}

std::vector<Member> TcpBackend::processes() const {
  if (!rendezvous_done_) return {};
  std::vector<Member> processes;
  for (int rank = 0; rank < size_; ++rank) processes.push_back(members_.member(rank));
  return processes;
}

std::string TcpBackend::broadcast(const std::string& text) {
  if (!rendezvous_done_) rendezvous({});
  if (joining_) return members_.join_response().last_broadcast;
  const auto first = [](const std::vector<std::string>& parts) { return parts.front(); };
  std::string result =
      control_plane_.control()->run_round(RoundKind::broadcast, current_rank() == 0 ? text : "", first);
  members_.set_broadcast(result);
  return result;
}

// Heartbeats pass through the coordinator, so they cannot detect a broken link between two other ranks.
void TcpBackend::check_links() {
  if (!transport_) return;
  const double interval_s = settings_.heartbeat_timeout_s / TcpTransport::max_stalled_checks;
  transport_->check_links(interval_s);
  link_check_timer_ = loop_.after(interval_s, [this] { check_links(); });
}

// Creates the transport for a new epoch, and waits for all ranks to do the same.
void TcpBackend::begin_epoch() {
  if (!rendezvous_done_) rendezvous({});
  loop_.run([&] {
    hello_.epoch = ++epoch_;
    const TransportOptions options{
        .streams = settings_.streams, .epoch = epoch_, .rank = current_rank(), .members = active_ranks_};
    ConnectionProvider& provider = *this;
    transport_ = std::make_unique<TcpTransport>(loop_, members_, provider, options);
    check_links();
  });
  members_.on_change([this] { transport_->wake(); });
  control_plane_.control()->run_round(RoundKind::begin, "", empty_result);
}

Engine& TcpBackend::open_engine() {
  begin_epoch();
  return engine_.emplace(
      *transport_, RankContext{current_rank(), nodes(), settings_.timeout_s, std::chrono::steady_clock::now(),
                               is_elastic(), [this] { poll(); }});
}

// The engine lives until all ranks have finished, because its buffers may still be in transit.
void TcpBackend::close_engine() {
  Status status;
  status.activity = ProcessActivity::finishing;
  status.since = status.now = engine_->now();
  transport_->publish(status);
  transport_->close();
  if (leaving_) {
    // The departure is announced on the control plane and must not overtake this rank's last average.
    const double until_s = monotonic_seconds() + settings_.heartbeat_timeout_s;
    while (!transport_->all_acknowledged() && monotonic_seconds() < until_s)
      std::this_thread::sleep_for(std::chrono::milliseconds(5));
  } else {
    control_plane_.control()->run_round(RoundKind::finish, "", empty_result);
  }
  engine_.reset();
  destroy_transport();
}

void TcpBackend::fail_engine(std::unique_ptr<NodeState> /*program*/, const std::exception& error) {
  engine_.reset();
  if (rendezvous_done_ && !members_.failure()) {
    report_failure(error);
  }
  destroy_transport();
}

// A job that can continue answers by evicting this rank.
void TcpBackend::report_failure(const std::exception& error) {
  report_own_failure(error.what(), kind_for_peers(error));
}

void TcpBackend::report_own_failure(const std::string& message, ErrorKind kind) {
  control_plane_.control()->fail(rank_, message, epoch_, kind);
  members_.fails_within(report_timeout_s);  // wait briefly for the coordinator to broadcast it
}

std::string TcpBackend::change_membership(std::unique_ptr<NodeState> program) {
  try {
    if (program) {
      transport_->attach(nullptr);
      program->save_for_resync();
    }
  } catch (const std::exception& error) {
    fail_engine(std::move(program), error);
    throw;
  }
  program = nullptr;
  engine_.reset();
  const Generation next = members_.take_change();
  active_ranks_ = next.members;
  joining_ = false;
  joined_ranks_.clear();
  for (const RankInfo& info : next.joined) joined_ranks_.push_back(info.rank);
  generation_ = next.number;
  epoch_ = epoch_base(next.number);
  control_plane_.control()->begin_generation(next.number);
  loop_.run([this] { advertise(); });  // the rank that was listening may have failed and be restarting
  destroy_transport();
  return next.reason;
}

void TcpBackend::set_elastic(bool enabled) {
  joining_ = joining_ && enabled;  // this rank is now a regular member
  loop_.run([&] {
    elastic_ = enabled;
    control_plane_.set_elastic(enabled);
    if (!enabled) return rendezvous_->stop_advertising();
    advertise();
  });
}

// Destroys the transport, which stops its connection attempts and callbacks.
void TcpBackend::destroy_transport() {
  members_.on_change(nullptr);
  loop_.run([&] { transport_ = nullptr; });
}

void TcpBackend::fail(int failed_rank, const std::string& message) {
  loop_.post([this, failed_rank, message] {
    if (control_plane_.control() != nullptr)
      control_plane_.control()->fail(failed_rank, message, hello_.epoch);
  });
}

bool TcpBackend::accepts(const Hello& client) {
  if (client.purpose == ConnectionKind::store) return store_.has_value();
  if (client.purpose > ConnectionKind::probe) return client.purpose == ConnectionKind::channel;
  if (client.purpose != ConnectionKind::data) return control_plane_.expects(client);
  return transport_ && client.epoch == hello_.epoch && client.config_hash == hello_.config_hash &&
         transport_->accepts_from(static_cast<int>(client.rank)) && client.index < settings_.streams;
}

void TcpBackend::on_connected(AuthenticatedPeer peer) {
  const Hello& client = peer.hello;
  if (client.purpose == ConnectionKind::channel) return channels_.accept(std::move(peer));
  if (client.purpose == ConnectionKind::store) return store_->serve(std::move(peer.stream));
  if (client.purpose != ConnectionKind::data) {
    const bool is_control = client.purpose < ConnectionKind::probe;
    rendezvous_->on_client(client);
    return is_control ? control_plane_.accept(std::move(peer)) : void();
  }
  if (transport_) transport_->adopt(static_cast<int>(client.rank), client.index, std::move(peer.stream));
}

void TcpBackend::dial(int peer, int index) {
  Hello local = hello_;
  local.purpose = ConnectionKind::data;
  local.index = static_cast<std::uint16_t>(index);
  try_dial(peer, local, monotonic_seconds() + dial_timeout_s, 1);
}

// Retries for a while: heartbeats would reveal a dead peer, so its listener may just be overloaded.
void TcpBackend::try_dial(int peer, const Hello& local, double until_s, int attempt) {
  const auto is_stale = [this, epoch = local.epoch] { return !transport_ || epoch != hello_.epoch; };
  if (is_stale()) return;
  rendezvous_->dial(peer, std::max(1.0, until_s - monotonic_seconds()), local, [=, this](DialResult result) {
    if (is_stale()) return;
    if (result.stream) return transport_->adopt(peer, local.index, std::move(result.stream));
    if (result.permanent || monotonic_seconds() > until_s)
      return fail(peer, "cannot connect to it: " + result.error);
    retry_timers_[{peer, local.index}] =
        loop_.after(backoff_s(attempt, rank_), [=, this] { try_dial(peer, local, until_s, attempt + 1); });
  });
}

// The store is open before any rank leaves the rendezvous.
void TcpBackend::join_as_job() {
  const StorePort::Dial dial_store =
      std::bind_front(&TcpBackend::dial_channel, this, ConnectionKind::store, 0, Hash{});
  loop_.run([&] { store_.emplace(loop_, rank_ == 0 ? nullptr : dial_store); });
  rendezvous({});
}

void TcpBackend::end() {
  for (;;) {
    const std::uint32_t generation = members_.take_change().number;
    if (generation > 1) control_plane_.control()->begin_generation(generation);  // the first has had rounds
    try {
      control_plane_.control()->run_round(RoundKind::finish, "", empty_result);
      return;
    } catch (const MembershipChanged&) {  // NOLINT(bugprone-empty-catch): the survivors repeat the round
    }
  }
}

void TcpBackend::check_peer(int peer) const {
  if (peer < 0 || peer >= size_ || peer == rank_)
    tacit::fail("rank {} cannot connect to rank {}", rank_, peer);
}

void TcpBackend::connect(int peer, const std::string& name, StreamCallback done) {
  check_peer(peer);
  loop_.run([&] { channels_.connect(peer, name, std::move(done)); });
}

int TcpBackend::open_channel(int peer, const std::string& name) {
  check_peer(peer);
  int socket = -1;
  loop_.run([&] { socket = channels_.open(peer, name); });
  return socket;
}

Job::Store TcpBackend::store() {
  Store result{};
  loop_.run([&] { result = {store_->port(), store_->take_server_socket()}; });
  return result;
}

// Retries during an outage, until the heartbeats have failed the job. Runs on the event loop thread.
void TcpBackend::dial_channel(ConnectionKind purpose, int peer, const Hash& key, const StreamCallback& done) {
  constexpr double pause_s = 0.5;
  if (members_.failure() || std::ranges::count(members_.generation().members, peer) == 0)
    return done(nullptr);
  Hello local = hello_;
  local.purpose = purpose;
  local.config_hash = key;
  rendezvous_->dial(peer, settings_.heartbeat_timeout_s, local, [=, this](DialResult result) {
    if (result.stream) return done(std::move(result.stream));
    const auto timer = channel_timers_.emplace(channel_timers_.end());
    *timer = loop_.after(pause_s, [=, this] {
      channel_timers_.erase(timer);
      dial_channel(purpose, peer, key, done);
    });
  });
}

}  // namespace

Vote make_vote(const std::string& name, std::uint32_t generation, std::vector<int> voters, double timeout_s) {
  const Hash hash = sha256(fmt::format("{} {}", generation, name));
  return {load_value<std::uint64_t>(hash, 0), generation, std::move(voters),
          std::min(2 * timeout_s, forever_s)};
}

std::unique_ptr<Job> join_job(const JobSettings& settings) {
  auto job = std::make_unique<TcpBackend>(settings);
  job->join_as_job();
  return job;
}

std::unique_ptr<Backend> make_backend(const JobSettings& settings) {
  if (settings.identity.size == 1) return make_single_node_backend();
  return std::make_unique<TcpBackend>(settings);
}

}  // namespace tacit::tcp
