// Simulates failures and rejoins in virtual time, with the real control plane but without threads or sockets.
#include "backends/tcp/membership/control_plane.h"

#include <fmt/ranges.h>
#include <gtest/gtest.h>

#include <array>
#include <cmath>
#include <deque>
#include <map>
#include <numeric>
#include <set>

#include "backends/tcp/membership/rendezvous.h"
#include "base/error.h"
#include "base/key.h"
#include "fake_network.h"
#include "seeds.h"

namespace tacit::tcp::test::control_plane_test {
namespace {

constexpr double heartbeat_timeout_s = 2;

class Process;

struct Network : FakeNetwork {
  std::map<int, Process*> ports = {};  // listeners by port
};

// Mirrors the membership logic of the TCP backend for one process.
class Process {
 public:
  enum class Phase { rendezvous, starting, training, finishing, leaving, exited };

  Process(Network& network, int rank, int size, int port)
      : network_(network),
        rank_(rank),
        port_(port),
        loop_(network.clock, [this] { advance(); }),
        members_(rank, size),
        control_plane_(loop_, members_, {heartbeat_timeout_s, 300, size / 2 + 1},
                       [this](int number, ConnectionKind purpose, auto done) {
                         dial(members_.port(number), purpose, done);
                       }) {
    members_.set_member(rank, me(), port);
    network_.ports[port] = this;
  }
  ~Process() { network_.ports.erase(port_); }
  Process(const Process&) = delete;
  Process& operator=(const Process&) = delete;

  void start(int port_of_first) {
    if (port_of_first == port_) {
      loop_.post([this] {
        control_plane_.lead();
        start_rendezvous();
      });
    } else {
      dial_with_retries(port_of_first, ConnectionKind::control);
    }
  }
  // Joins the job by asking a running `member` for the coordinator.
  void join(const Process& member) {
    joining_ = true;
    loop_.post([this, port = member.port_] {
      const auto there = network_.ports.find(port);
      if (there == network_.ports.end()) return end("the contacted member is gone");
      const int coordinator = there->second->control_plane_.coordinator_rank();
      const bool own = coordinator == there->second->rank_;
      dial_with_retries(own ? port : there->second->members_.port(coordinator), ConnectionKind::join);
    });
  }
  void finish() {
    loop_.post([this] { should_finish_ = true; });
  }

  [[nodiscard]] Phase phase() const { return phase_; }
  [[nodiscard]] const std::string& error() const { return error_; }
  [[nodiscard]] int rank() const { return rank_; }
  [[nodiscard]] int port() const { return port_; }
  // Returns true if this process is a member and has the current model.
  [[nodiscard]] bool is_active() const {
    return has_model_ && (phase_ == Phase::starting || phase_ == Phase::training);
  }
  // Returns true if this process is training with no membership change pending.
  [[nodiscard]] bool is_healthy() const {
    return phase_ == Phase::training && has_model_ && !members_.has_pending_change();
  }
  [[nodiscard]] const std::vector<int>& members() const { return active_ranks_; }
  [[nodiscard]] long generation() const { return generation_; }
  VirtualLoop& loop() { return loop_; }
  void report_failure(int failed_rank) {
    control_plane_.control()->fail(failed_rank, "cannot connect to it", epoch_base(generation_) + 1);
  }

  // Called when this process learns of a generation, and when all members have started it.
  std::function<void(Process&self)> on_new_generation, on_generation_started;

 private:
  [[nodiscard]] Member me() const { return {"here", "", "", port_, static_cast<std::uint64_t>(port_)}; }
  [[nodiscard]] Hello hello(ConnectionKind purpose) const {
    Hello mine;
    mine.rank = static_cast<std::uint32_t>(rank_);
    mine.size = static_cast<std::uint32_t>(members_.size());
    mine.pid = mine.incarnation = static_cast<std::uint64_t>(port_);
    mine.purpose = purpose;
    mine.epoch = members_.started_generation().number;
    return mine;
  }

  void dial(int port, ConnectionKind purpose, const std::function<void(DialResult)>& done) {
    EXPECT_GT(port, 0) << "rank " << rank_ << " dials a rank whose address it does not know";
    // The response races with the deadline, since the server may be stopped.
    const auto pending = std::make_shared<std::function<void(DialResult)>>(done);
    const auto notify = [pending](DialResult result) {
      if (const auto then = std::exchange(*pending, nullptr)) then(std::move(result));
    };
    loop_.at(loop_.now() + heartbeat_timeout_s, [notify] {
      notify({nullptr, {}, "", "no response", false});
    });
    reach(port, purpose, pending, notify);
  }

  template <class Pending, class Notify>
  void reach(int port, ConnectionKind purpose, const Pending& pending, const Notify& notify) {
    const auto there = network_.ports.find(port);
    const double delay_s = network_.delay();
    if (there == network_.ports.end())
      return loop_.at(loop_.now() + delay_s, [notify] { notify({nullptr, {}, "", "refused", false}); });
    Process& other = *there->second;
    if (!network_.reaches(rank_, other.rank_)) {
      constexpr double retry_s = 1;
      return loop_.at(loop_.now() + retry_s, [this, port, purpose, pending, notify] {
        if (*pending) reach(port, purpose, pending, notify);
      });
    }
    auto mine =
        std::make_shared<std::unique_ptr<FakeStream>>(std::make_unique<FakeStream>(network_, loop_, rank_));
    auto theirs = std::make_shared<std::unique_ptr<FakeStream>>(
        std::make_unique<FakeStream>(network_, other.loop_, other.rank_));
    FakeStream::connect(**mine, **theirs);
    other.loop_.at(loop_.now() + delay_s, [&other, pending, theirs, client = hello(purpose)] {
      if (*pending && client.purpose != ConnectionKind::probe)
        other.control_plane_.accept({std::move(*theirs), client, ""});
    });
    loop_.at(loop_.now() + 2 * delay_s, [notify, mine, hello = other.hello(ConnectionKind::control)] {
      notify({std::move(*mine), hello, "", "", false});
    });
  }

  void dial_with_retries(int port, ConnectionKind purpose) {
    dial(port, purpose, [this, port, purpose](DialResult result) {
      if (result.stream) {
        control_plane_.follow(std::move(result), joining_);
        if (joining_ && port_ % 2 == 0) stall_timer_ = loop_.after(0.1, [this] { stall_timer_ = nullptr; });
        return start_rendezvous();
      }
      if (joining_) return end("cannot reach the coordinator");
      pause_ = loop_.after(0.05, [this, port, purpose] { dial_with_retries(port, purpose); });
    });
  }

  void start_rendezvous() {
    start_round(RoundKind::rendezvous,
                pack(RankInfo{me(), static_cast<std::uint16_t>(port_), {{"task", "same"}}, rank_}),
                combine_rank_infos);
  }

  void start_round(RoundKind cause, const std::string& text, const Combiner& combine) {
    round_endpoint_ = control_plane_.control();
    round_endpoint_->start_round(cause, text, combine);
  }

  void advance() {
    if (phase_ == Phase::exited || phase_ == Phase::leaving || stall_timer_) return;
    try {
      if (phase_ == Phase::training) {
        if (const auto failure = members_.failure()) throw RuntimeError(*failure);
        if (members_.has_pending_change()) throw MembershipChanged();
        if (should_finish_) {
          phase_ = Phase::finishing;
          start_round(RoundKind::finish, "", empty_result);
        }
        return;
      }
      if (round_endpoint_ == nullptr) return;
      const auto result = round_endpoint_->wait_result(0);
      if (!result) return;
      round_endpoint_ = nullptr;
      if (phase_ == Phase::rendezvous) return on_rendezvous(*result);
      if (phase_ == Phase::starting) return train();
      control_plane_.set_elastic(false);
      leave("");
    } catch (const MembershipChanged&) {
      apply_membership_change();
    } catch (const RuntimeError& error) {
      leave(error.what());
    }
  }

  static std::string empty_result(const std::vector<std::string>& /*parts*/) { return ""; }

  void on_rendezvous(const std::string& all) {
    if (!joining_) {
      for (const RankInfo& info : unpack<std::vector<RankInfo>>(all)) members_.set_member(info);
      members_.set_config({{"task", "same"}});
    }
    has_model_ = !joining_;
    active_ranks_.resize(static_cast<std::size_t>(members_.size()));
    std::iota(active_ranks_.begin(), active_ranks_.end(), 0);
    control_plane_.set_elastic(true);
    phase_ = Phase::starting;
    start_round(RoundKind::begin, "", empty_result);
  }

  void apply_membership_change() {
    const Generation next = members_.take_change();
    active_ranks_ = next.members;
    generation_ = next.number;
    control_plane_.control()->begin_generation(next.number);
    phase_ = Phase::starting;
    on_new_generation(*this);
    start_round(RoundKind::begin, "", empty_result);
  }

  void train() {
    phase_ = Phase::training;
    on_generation_started(*this);
    // Simulates the time needed to resynchronize.
    resync_timer_ = loop_.after(0.02, [this, generation = generation_] {
      if (phase_ == Phase::training && generation_ == generation && !members_.has_pending_change())
        has_model_ = true;
    });
  }

  void leave(const std::string& reason) {
    phase_ = Phase::leaving;
    error_ = reason;
    if (control_plane_.control() == nullptr) return void(phase_ = Phase::exited);
    const double timeout_s = members_.failure() ? 1 : heartbeat_timeout_s;
    pause_ = loop_.after(timeout_s, [this] { phase_ = Phase::exited; });
    control_plane_.control()->send_goodbye([this] { phase_ = Phase::exited; });
  }
  void end(const std::string& reason) {
    error_ = reason;
    phase_ = Phase::exited;
  }

  Network& network_;
  const int rank_, port_;
  VirtualLoop loop_;
  Membership members_;
  ControlPlane control_plane_;
  Timer pause_, resync_timer_;
  Timer stall_timer_;  // stalls the node's thread while the event loop continues
  Phase phase_ = Phase::rendezvous;
  ControlEndpoint* round_endpoint_ = nullptr;
  bool joining_ = false, has_model_ = false, should_finish_ = false;
  std::vector<int> active_ranks_;
  long generation_ = 1;
  std::string error_;
};

// A job whose processes are killed, stopped, partitioned and restarted for a while and then left undisturbed.
// A harsh job may lose most holders of the model at once, and then either fails or resumes from an older
// model.
class Job {
 public:
  explicit Job(long seed)
      : key_(static_cast<std::uint64_t>(seed)),
        network_{{clock_, key_.at(1)}},
        size_(3 + static_cast<int>(key_.at(0).below(4))),
        is_harsh_(key_.at(6).below(4) == 0) {
    for (int rank = 0; rank < size_; ++rank) spawn(rank).start(1);
  }

  // Runs the scenario. Returns the first violation, or "".
  std::string run() {
    const double quiet_s = is_harsh_ ? 24 : 12, end_s = 8;
    run_until(2);
    for (int count = 0; clock_.now() < fault_period_s && violation_.empty(); ++count) {
      inject_fault(key_.at(2).at(static_cast<std::uint64_t>(count)));
      run_until(clock_.now() - std::log(1 - key_.at(3).at(static_cast<std::uint64_t>(count)).uniform()) *
                                   mean_fault_interval_s());
    }
    run_until(clock_.now() + quiet_s);
    const auto is_gone = [](const auto& peer) { return peer.second == nullptr; };
    if (is_harsh_ && std::all_of(processes_.begin(), processes_.end(), is_gone))
      return violation_;  // the job has failed
    for (const auto& [rank, peer] : processes_) {
      if (violation_.empty() && (!peer || !peer->is_healthy() || std::ssize(peer->members()) != size_))
        violation_ = fmt::format("rank {} did not recover after the faults ended: {}", rank, state());
    }
    ending_ = true;
    for (const auto& [rank, peer] : processes_) {
      if (peer) peer->finish();
    }
    run_until(clock_.now() + end_s);
    for (const auto& [rank, peer] : processes_) {
      if (violation_.empty() && (!peer || peer->phase() != Process::Phase::exited || !peer->error().empty()))
        violation_ = fmt::format("rank {} did not finish: {}", rank, state());
    }
    return violation_;
  }
  [[nodiscard]] int faults() const { return faults_; }

 private:
  static constexpr double fault_period_s = 20;

  [[nodiscard]] double mean_fault_interval_s() const { return key_.at(4).below(2) == 0 ? 0.3 : 1.5; }

  Process& spawn(int rank) {
    auto& peer = processes_[rank] = nullptr;  // destroy the previous process first
    peer = std::make_unique<Process>(network_, rank, size_, ++ports_);
    peer->on_new_generation = [this](Process& self) { maybe_kill(self); };
    peer->on_generation_started = [this](Process& self) { check_generation(self); };
    return *peer;
  }

  // Returns true if the rank has the current model and is reachable.
  bool is_active(int rank) {
    Process* const peer = processes_[rank].get();
    return peer != nullptr && peer->is_active() && !peer->loop().stopped() &&
           !network_.partitioned.contains(rank);
  }
  void kill(int rank, bool with_machine) {
    network_.drops_in_flight = with_machine;
    processes_[rank].reset();
    network_.drops_in_flight = false;
  }

  // Randomly kills the process when only some members have learned of the new generation.
  void maybe_kill(const Process& self) {
    const Key key = key_.at(5).at(static_cast<std::uint64_t>(size_ * self.generation() + self.rank()));
    const auto is_usable = [this](int rank) { return is_active(rank) && !doomed_.contains(rank); };
    const auto usable = std::count_if(self.members().begin(), self.members().end(), is_usable);
    if (clock_.now() > fault_period_s || key.below(20) > 0 || usable <= (is_harsh_ ? 2 : size_ / 2 + 1))
      return;
    ++faults_;
    doomed_.insert(self.rank());
    clock_.at(clock_.now() + 0.03 * key.at(1).uniform(), [this, key, rank = self.rank(), peer = &self] {
      doomed_.erase(rank);
      if (processes_[rank].get() != peer) return;
      const bool with_machine = key.at(2).below(3) > 0;
      log(fmt::format("{} {} immediately", rank, with_machine ? "loses its host" : "is killed"));
      kill(rank, with_machine);
    });
  }

  // Checks that all processes agree on the members of a generation.
  void check_generation(const Process& self) {
    log(fmt::format("{} starts generation {} with {}", self.rank(), self.generation(),
                    fmt::join(self.members(), " ")));
    const auto known = generations_.emplace(self.generation(), self.members()).first;
    std::set<int>& all = started_by_[self.generation()];
    // A generation that only one process started before it died is unobservable.
    if (known->second != self.members() && all.size() == 1 && !network_.ports.contains(*all.begin())) {
      known->second = self.members();
      all.clear();
    }
    all.insert(self.port());
    if (known->second != self.members() && !is_harsh_ && violation_.empty())
      violation_ =
          fmt::format("conflicting versions of generation {} have started: {}", self.generation(), state());
    if (std::ssize(self.members()) < size_ / 2 + 1 && violation_.empty())
      violation_ = fmt::format("continued without a quorum: {}", state());
  }

  void run_until(double when) {
    while (clock_.now() < when && violation_.empty()) {
      clock_.run_until(std::min(when, clock_.now() + 0.05));
      if (!ending_) restart_exited();
    }
  }

  // Restarts the processes that have exited.
  void restart_exited() {
    for (auto& [rank, peer] : processes_) {
      if (peer && peer->phase() == Process::Phase::exited && !peer->loop().stopped()) {
        log(fmt::format("{} ended: {}", rank, peer->error()));
        for (const char* const unexpected :
             {"the job is finishing", "at the end of the run", "control message"}) {
          if (peer->error().find(unexpected) != std::string::npos)
            violation_ = "incorrect error message: " + state();
        }
        peer = nullptr;
      }
      const auto active = std::find_if(processes_.begin(), processes_.end(),
                                       [this](const auto& other) { return is_active(other.first); });
      if (!peer && active != processes_.end()) spawn(rank).join(*active->second);
    }
  }

  // Injects one fault, keeping a quorum healthy.
  void inject_fault(const Key& key) {
    std::vector<int> healthy;
    for (const auto& [rank, peer] : processes_) {
      const bool newest = peer && peer->generation() == generations_.rbegin()->first;
      if (newest && clock_.now() > last_report_s_[rank] + 1 && peer->is_healthy() && is_active(rank))
        healthy.push_back(rank);
    }
    if (std::ssize(healthy) <= size_ / 2 + 1) return;
    ++faults_;
    const int victim = healthy[key.at(0).below(healthy.size())];
    const double lasts_s = 5 * key.at(1).uniform();
    const auto what = key.at(2).below(5);
    constexpr std::array names = {"is killed", "loses its host", "is stopped", "is partitioned",
                                  "reports a peer"};
    log(fmt::format("{} {}, {:.2f} s", victim, names[what], lasts_s));
    switch (what) {
      case 0:
      case 1: return kill(victim, what == 1);
      case 2: {
        Process* const peer = processes_[victim].get();
        peer->loop().stop();
        return clock_.at(clock_.now() + lasts_s, [this, victim, peer] {
          if (processes_[victim].get() == peer) peer->loop().resume();
        });
      }
      case 3:
        network_.partitioned.insert(victim);
        return clock_.at(clock_.now() + lasts_s, [this, victim] { network_.partitioned.erase(victim); });
      default:
        last_report_s_[victim] = clock_.now(),
        processes_[victim]->report_failure(healthy[key.at(3).below(healthy.size())]);
    }
  }

  void log(const std::string& what) { log_ += fmt::format("\n  {:.3f}: {}", clock_.now(), what); }
  [[nodiscard]] std::string state() const {
    std::string text = fmt::format("at {:.2f} s{}", clock_.now(), log_);
    for (const auto& [rank, peer] : processes_) {
      text += peer ? fmt::format("; {}: {} generation {} of {}{}", rank, static_cast<int>(peer->phase()),
                                 peer->generation(), fmt::join(peer->members(), " "),
                                 peer->error().empty() ? "" : ", " + peer->error())
                   : fmt::format("; {}: gone", rank);
    }
    return text;
  }

  VirtualClock clock_;
  const Key key_;
  Network network_;
  const int size_;
  const bool is_harsh_;
  std::string log_;
  std::map<int, double> last_report_s_;  // time of each rank's last failure report
  std::set<int> doomed_;                 // ranks about to be killed
  int ports_ = 0, faults_ = 0;
  bool ending_ = false;
  std::map<int, std::unique_ptr<Process>> processes_;
  std::map<long, std::vector<int>> generations_;
  std::map<long, std::set<int>> started_by_;  // by port
  std::string violation_;
};

TEST(Membership, SurvivesRandomFaultsAndReadmitsRestartedRanks) {
  const StepRange range = tacit::test::seeds(tacit::test::scaled_for_sanitizers(300));
  int faults = 0;
  for (long seed = range.first; seed <= range.last; ++seed) {
    Job job(seed);
    const std::string violation = job.run();
    EXPECT_TRUE(violation.empty()) << "seed " << seed << ": " << violation;
    faults += job.faults();
  }
  EXPECT_GT(faults, 3 * (range.last - range.first + 1));
}

// Occurs in about 1 of 100,000 seeds: two coordinators fail before a generation starts, and the first is
// restarted.
TEST(Membership, DoesNotMistakeARestartedRankForTheOldCoordinator) {
  EXPECT_EQ(Job(157473).run(), "");
}

// Rank 2 as the new coordinator of ranks that send heartbeats only on request.
class SilentRanks : public testing::Test {
 protected:
  void take_over(const std::vector<int>& started, const std::vector<int>& announced) {
    members_.set_generation({2, started, ""});
    members_.mark_started(round_base(2) + 1);
    members_.set_generation({3, announced, ""});
    coordinator_ = &control_plane_.lead("the coordinator has failed");
    control_plane_.set_elastic(true);
  }
  ControlChannel& connect(int rank) {
    auto client = std::make_unique<FakeStream>(network_, loop_, rank);
    auto server = std::make_unique<FakeStream>(network_, loop_, members_.rank());
    FakeStream::connect(*client, *server);
    Hello hello;
    hello.rank = static_cast<std::uint32_t>(rank);
    hello.size = static_cast<std::uint32_t>(members_.size());
    hello.purpose = ConnectionKind::control;
    control_plane_.accept({std::move(server), hello, ""});
    const ControlChannel::Callbacks ignore{[](MessageType, std::string_view) {}, [](const std::string&) {}};
    return channels_.emplace_back(std::move(client), ignore);
  }
  void start_round_that_two_others_miss() {
    take_over({2, 0, 1}, {2, 0, 1});
    connect(0);
    connect(1);
    clock_.run_until(0.5);
    coordinator_->begin_generation(members_.generation().number);
    control_plane_.set_elastic(false);
    coordinator_->start_round(RoundKind::begin, "", [](const auto&) { return std::string(); });
  }
  void send_heartbeats_until(double end_s) {
    while (clock_.now() < end_s) {
      for (ControlChannel& channel : channels_) channel.send(MessageType::heartbeat, pack(Status{}));
      clock_.run_until(std::min(end_s, clock_.now() + 0.1));
    }
  }

  VirtualClock clock_;
  FakeNetwork network_{clock_, Key(0)};
  VirtualLoop loop_{clock_, [] {}};
  Membership members_{2, 5};
  ControlPlane control_plane_{loop_, members_, {10, 300, 1}, {}};
  Coordinator* coordinator_ = nullptr;
  std::deque<ControlChannel> channels_;
};

TEST_F(SilentRanks, AreNotAwaitedIfTheyLeaveDuringARound) {
  start_round_that_two_others_miss();
  channels_.back().send(MessageType::bye, "");
  clock_.run_until(2);
  EXPECT_NE(members_.failure().value_or("").find("left the job"), std::string::npos);
}

TEST_F(SilentRanks, TimeOutTogether) {
  start_round_that_two_others_miss();
  send_heartbeats_until(295);
  EXPECT_EQ(members_.failure(), std::nullopt);
  send_heartbeats_until(305);
  EXPECT_NE(members_.failure().value_or("").find("timed out after 300 s"), std::string::npos);
}

}  // namespace
}  // namespace tacit::tcp::test::control_plane_test
