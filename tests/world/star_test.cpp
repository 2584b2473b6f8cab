// Simulates failures and rejoins in virtual time, with the real control plane but without threads or sockets.
#include "world/tcp/star.h"

#include <fmt/ranges.h>
#include <gtest/gtest.h>

#include <array>
#include <cmath>
#include <deque>
#include <map>
#include <numeric>
#include <set>

#include "base/error.h"
#include "base/key.h"
#include "seeds.h"
#include "virtual_loop.h"
#include "world/tcp/rendezvous.h"

namespace tacit::tcp::test::star_test {
namespace {

constexpr double silence_s = 2;

class Process;

// A simulated network with partitions and random delays.
struct Network {
  [[nodiscard]] bool reaches(int from, int to) const { return !cut.contains(from) && !cut.contains(to); }
  double delay() { return 0.0001 + 0.01 * draw.at(drawn++).uniform(); }

  VirtualClock& clock;
  Key draw;
  std::uint64_t drawn = 0;
  std::set<int> cut = {};
  bool loses_what_is_under_way = false;  // drop the in-flight data of a closing endpoint
  std::map<int, Process*> ports = {};    // listeners by port
};

// One end of a connection. Data and the close arrive in order and are delayed during a partition.
class End final : public Stream {
 public:
  End(Network& network, VirtualLoop& loop, int host) : network_(network), loop_(loop), host_(host) {}
  ~End() override {
    way_->is_lost = network_.loses_what_is_under_way;
    say(std::nullopt);
  }
  static void connect(End& one, End& other) {
    one.way_->to = other.self_;
    other.way_->to = one.self_;
  }

  void read_some(std::span<std::byte> into, Done done) override {
    into_ = into;
    done_ = std::move(done);
    hand_over();
  }
  void write_some(std::span<const std::span<const std::byte>> pieces, Done done) override {
    const auto first = pieces.front();
    say(std::string(reinterpret_cast<const char*>(first.data()), first.size()));
    loop_.post([self = std::weak_ptr(self_), done = std::move(done), size = first.size()] {
      if (!self.expired()) done({}, size);
    });
  }
  void stop() override { done_ = nullptr; }

 private:
  using Self = std::shared_ptr<End*>;
  struct Way {
    std::weak_ptr<End*> to;
    std::deque<std::optional<std::string>> under_way = {};
    bool is_lost = false;
  };

  // Sends bytes, or closes the connection if given nullopt.
  void say(std::optional<std::string> bytes) {
    last_s_ = std::max(last_s_, network_.clock.now() + network_.delay());
    way_->under_way.push_back(std::move(bytes));
    bring(network_, host_, way_, last_s_);
  }
  // Schedules the delivery of one sent item.
  static void bring(Network& network, int from, const std::shared_ptr<Way>& way, double when) {
    network.clock.at(when, [&network, from, way] {
      const auto there = way->to.lock();
      if (!there || way->is_lost) return;
      constexpr double again_s = 0.2;  // retransmission interval
      End& end = **there;
      if (!network.reaches(from, end.host_)) return bring(network, from, way, network.clock.now() + again_s);
      end.came_.push_back(std::move(way->under_way.front()));
      way->under_way.pop_front();
      end.hand_over();
    });
  }
  void hand_over() {
    if (!done_ || came_.empty()) return;
    loop_.post([self = std::weak_ptr(self_)] {
      if (!self.expired()) (*self.lock())->read();
    });
  }
  void read() {
    if (!done_ || came_.empty()) return;
    const Done done = std::exchange(done_, nullptr);
    if (!came_.front()) return done(std::make_error_code(std::errc::connection_reset), 0);
    std::string& bytes = *came_.front();
    const std::size_t count = std::min(bytes.size(), into_.size());
    std::copy_n(reinterpret_cast<const std::byte*>(bytes.data()), count, into_.begin());
    bytes.erase(0, count);
    if (bytes.empty()) came_.erase(came_.begin());
    done({}, count);
  }

  Network& network_;
  VirtualLoop& loop_;
  const int host_;
  const Self self_ = std::make_shared<End*>(this);
  const std::shared_ptr<Way> way_ = std::make_shared<Way>();  // outgoing direction
  double last_s_ = 0;
  std::vector<std::optional<std::string>> came_;
  std::span<std::byte> into_;
  Done done_;
};

// Mirrors the membership logic of the TCP backend for one process.
class Process {
 public:
  enum class Doing { meeting, beginning, training, finishing, leaving, over };

  Process(Network& network, int rank, int size, int port)
      : network_(network),
        rank_(rank),
        port_(port),
        loop_(network.clock, [this] { go_on(); }),
        members_(rank, size),
        star_(
            loop_, members_, {silence_s, 300, size / 2 + 1},
            [this](int number, Purpose purpose, auto done) { call(members_.port(number), purpose, done); }) {
    members_.introduce(rank, me(), port);
    network_.ports[port] = this;
  }
  ~Process() { network_.ports.erase(port_); }
  Process(const Process&) = delete;
  Process& operator=(const Process&) = delete;

  void start(int port_of_first) {
    if (port_of_first == port_) {
      loop_.post([this] {
        star_.lead();
        meet();
      });
    } else {
      call_until_heard(port_of_first, Purpose::control);
    }
  }
  // Joins the job by asking a running `member` for the coordinator.
  void join(const Process& anybody) {
    joins_ = true;
    loop_.post([this, port = anybody.port_] {
      const auto there = network_.ports.find(port);
      if (there == network_.ports.end()) return end("the contacted member is gone");
      const int centre = there->second->star_.centre();
      const bool own = centre == there->second->rank_;
      call_until_heard(own ? port : there->second->members_.port(centre), Purpose::join);
    });
  }
  void finish() {
    loop_.post([this] { finishes_ = true; });
  }

  [[nodiscard]] Doing doing() const { return doing_; }
  [[nodiscard]] const std::string& ended() const { return ended_; }
  [[nodiscard]] int rank() const { return rank_; }
  [[nodiscard]] int port() const { return port_; }
  // Returns true if this process is a member and has the current model.
  [[nodiscard]] bool is_at_work() const {
    return knows_ && (doing_ == Doing::beginning || doing_ == Doing::training);
  }
  // Returns true if this process is training with no membership change pending.
  [[nodiscard]] bool is_sound() const { return doing_ == Doing::training && knows_ && !members_.regroups(); }
  [[nodiscard]] const std::vector<int>& members() const { return there_; }
  [[nodiscard]] long generation() const { return generation_; }
  VirtualLoop& loop() { return loop_; }
  void complain(int culprit) {
    star_.control()->fail(culprit, "cannot connect to it", plays_before(generation_) + 1);
  }

  // Called when this process learns of a generation, and when all members have started it.
  std::function<void(Process&self)> heard, begun;

 private:
  [[nodiscard]] Member me() const { return {"here", "", "", port_, static_cast<std::uint64_t>(port_)}; }
  [[nodiscard]] Hello hello(Purpose purpose) const {
    Hello mine;
    mine.rank = static_cast<std::uint32_t>(rank_);
    mine.size = static_cast<std::uint32_t>(members_.size());
    mine.pid = mine.incarnation = static_cast<std::uint64_t>(port_);
    mine.purpose = purpose;
    mine.epoch = members_.begun().number;
    return mine;
  }

  void call(int port, Purpose purpose, const std::function<void(Called)>& done) {
    EXPECT_GT(port, 0) << "rank " << rank_ << " dials a rank whose address it does not know";
    // The response races with the deadline, since the server may be stopped.
    const auto waits = std::make_shared<std::function<void(Called)>>(done);
    const auto tell = [waits](Called called) {
      if (const auto then = std::exchange(*waits, nullptr)) then(std::move(called));
    };
    loop_.at(loop_.now() + silence_s, [tell] { tell({nullptr, {}, "", "no response", false}); });
    reach(port, purpose, waits, tell);
  }

  template <class Waits, class Tell>
  void reach(int port, Purpose purpose, const Waits& waits, const Tell& tell) {
    const auto there = network_.ports.find(port);
    const double way_s = network_.delay();
    if (there == network_.ports.end())
      return loop_.at(loop_.now() + way_s, [tell] { tell({nullptr, {}, "", "refused", false}); });
    Process& other = *there->second;
    if (!network_.reaches(rank_, other.rank_)) {
      constexpr double again_s = 1;
      return loop_.at(loop_.now() + again_s, [this, port, purpose, waits, tell] {
        if (*waits) reach(port, purpose, waits, tell);
      });
    }
    auto mine = std::make_shared<std::unique_ptr<End>>(std::make_unique<End>(network_, loop_, rank_));
    auto his =
        std::make_shared<std::unique_ptr<End>>(std::make_unique<End>(network_, other.loop_, other.rank_));
    End::connect(**mine, **his);
    other.loop_.at(loop_.now() + way_s, [&other, waits, his, caller = hello(purpose)] {
      if (*waits && caller.purpose != Purpose::look) other.star_.enter({std::move(*his), caller, ""});
    });
    loop_.at(loop_.now() + 2 * way_s, [tell, mine, hello = other.hello(Purpose::control)] {
      tell({std::move(*mine), hello, "", "", false});
    });
  }

  void call_until_heard(int port, Purpose purpose) {
    call(port, purpose, [this, port, purpose](Called called) {
      if (called.stream) {
        star_.follow(std::move(called), joins_);
        if (joins_ && port_ % 2 == 0) held_up_ = loop_.after(0.1, [this] { held_up_ = nullptr; });
        return meet();
      }
      if (joins_) return end("cannot reach the coordinator");
      pause_ = loop_.after(0.05, [this, port, purpose] { call_until_heard(port, purpose); });
    });
  }

  void meet() {
    say(Cause::meet, pack(Introduction{me(), static_cast<std::uint16_t>(port_), {{"task", "same"}}, rank_}),
        introduce_all);
  }

  void say(Cause cause, const std::string& text, const Answer& answer) {
    asked_ = star_.control();
    asked_->say(cause, text, answer);
  }

  void go_on() {
    if (doing_ == Doing::over || doing_ == Doing::leaving || held_up_) return;
    try {
      if (doing_ == Doing::training) {
        if (const auto failure = members_.failure()) throw Error(*failure);
        if (members_.regroups()) throw Regroup();
        if (finishes_) {
          doing_ = Doing::finishing;
          say(Cause::finish, "", nothing);
        }
        return;
      }
      if (asked_ == nullptr) return;
      const auto heard = asked_->hear(0);
      if (!heard) return;
      asked_ = nullptr;
      if (doing_ == Doing::meeting) return met(*heard);
      if (doing_ == Doing::beginning) return train();
      star_.let_members_change(false);
      leave("");
    } catch (const Regroup&) {
      regroup();
    } catch (const Error& error) {
      leave(error.what());
    }
  }

  static std::string nothing(const std::vector<std::string>& /*parts*/) { return ""; }

  void met(const std::string& all) {
    if (!joins_) {
      for (const Introduction& one : unpack<std::vector<Introduction>>(all)) members_.introduce(one);
      members_.hold({{"task", "same"}});
    }
    knows_ = !joins_;
    there_.resize(static_cast<std::size_t>(members_.size()));
    std::iota(there_.begin(), there_.end(), 0);
    star_.let_members_change(true);
    doing_ = Doing::beginning;
    say(Cause::begin, "", nothing);
  }

  void regroup() {
    const Generation next = members_.take_regroup();
    there_ = next.members;
    generation_ = next.number;
    star_.control()->begin(next.number);
    doing_ = Doing::beginning;
    heard(*this);
    say(Cause::begin, "", nothing);
  }

  void train() {
    doing_ = Doing::training;
    begun(*this);
    // Simulates the time needed to resynchronize.
    gathering_ = loop_.after(0.02, [this, generation = generation_] {
      if (doing_ == Doing::training && generation_ == generation && !members_.regroups()) knows_ = true;
    });
  }

  void leave(const std::string& why) {
    doing_ = Doing::leaving;
    ended_ = why;
    if (star_.control() == nullptr) return void(doing_ = Doing::over);
    const double longest_s = members_.failure() ? 1 : silence_s;
    pause_ = loop_.after(longest_s, [this] { doing_ = Doing::over; });
    star_.control()->say_goodbye([this] { doing_ = Doing::over; });
  }
  void end(const std::string& why) {
    ended_ = why;
    doing_ = Doing::over;
  }

  Network& network_;
  const int rank_, port_;
  VirtualLoop loop_;
  Membership members_;
  Star star_;
  Alarm pause_, gathering_;
  Alarm held_up_;  // stalls the node's thread while the event loop continues
  Doing doing_ = Doing::meeting;
  Control* asked_ = nullptr;
  bool joins_ = false, knows_ = false, finishes_ = false;
  std::vector<int> there_;
  long generation_ = 1;
  std::string ended_;
};

// A job whose processes are killed, stopped, partitioned and restarted for a while and then left undisturbed.
// A harsh job may lose most holders of the model at once, and then either fails or resumes from an older
// model.
class Job {
 public:
  explicit Job(long seed)
      : key_(static_cast<std::uint64_t>(seed)),
        network_{clock_, key_.at(1)},
        size_(3 + static_cast<int>(key_.at(0).below(4))),
        is_harsh_(key_.at(6).below(4) == 0) {
    for (int rank = 0; rank < size_; ++rank) place(rank).start(1);
  }

  // Runs the scenario. Returns the first violation, or "".
  std::string play() {
    const double peace_s = is_harsh_ ? 24 : 12, end_s = 8;
    run_until(2);
    for (int count = 0; clock_.now() < trouble_s && wrong_.empty(); ++count) {
      disturb(key_.at(2).at(static_cast<std::uint64_t>(count)));
      run_until(clock_.now() -
                std::log(1 - key_.at(3).at(static_cast<std::uint64_t>(count)).uniform()) * pace());
    }
    run_until(clock_.now() + peace_s);
    const auto is_gone = [](const auto& one) { return one.second == nullptr; };
    if (is_harsh_ && std::all_of(there_.begin(), there_.end(), is_gone)) return wrong_;  // the job has failed
    for (const auto& [rank, one] : there_) {
      if (wrong_.empty() && (!one || !one->is_sound() || std::ssize(one->members()) != size_))
        wrong_ = fmt::format("rank {} did not recover after the faults ended: {}", rank, state());
    }
    ending_ = true;
    for (const auto& [rank, one] : there_) {
      if (one) one->finish();
    }
    run_until(clock_.now() + end_s);
    for (const auto& [rank, one] : there_) {
      if (wrong_.empty() && (!one || one->doing() != Process::Doing::over || !one->ended().empty()))
        wrong_ = fmt::format("rank {} did not finish: {}", rank, state());
    }
    return wrong_;
  }
  [[nodiscard]] int faults() const { return faults_; }

 private:
  static constexpr double trouble_s = 20;

  [[nodiscard]] double pace() const { return key_.at(4).below(2) == 0 ? 0.3 : 1.5; }

  Process& place(int rank) {
    auto& one = there_[rank] = nullptr;  // destroy the previous process first
    one = std::make_unique<Process>(network_, rank, size_, ++ports_);
    one->heard = [this](Process& self) { may_go_at_once(self); };
    one->begun = [this](Process& self) { note(self); };
    return *one;
  }

  // Returns true if the rank has the current model and is reachable.
  bool is_at_work(int rank) {
    Process* const one = there_[rank].get();
    return one != nullptr && one->is_at_work() && !one->loop().stopped() && !network_.cut.contains(rank);
  }
  void lose(int rank, bool with_machine) {
    network_.loses_what_is_under_way = with_machine;
    there_[rank].reset();
    network_.loses_what_is_under_way = false;
  }

  // Randomly kills the process when only some members have learned of the new generation.
  void may_go_at_once(const Process& self) {
    const Key draw = key_.at(5).at(static_cast<std::uint64_t>(size_ * self.generation() + self.rank()));
    const auto is_well = [this](int rank) { return is_at_work(rank) && !goes_.contains(rank); };
    const auto well = std::count_if(self.members().begin(), self.members().end(), is_well);
    if (clock_.now() > trouble_s || draw.below(20) > 0 || well <= (is_harsh_ ? 2 : size_ / 2 + 1)) return;
    ++faults_;
    goes_.insert(self.rank());
    clock_.at(clock_.now() + 0.03 * draw.at(1).uniform(), [this, draw, rank = self.rank(), one = &self] {
      goes_.erase(rank);
      if (there_[rank].get() != one) return;
      const bool with_machine = draw.at(2).below(3) > 0;
      tell(fmt::format("{} {} immediately", rank, with_machine ? "loses its host" : "is killed"));
      lose(rank, with_machine);
    });
  }

  // Checks that all processes agree on the members of a generation.
  void note(const Process& self) {
    tell(fmt::format("{} starts generation {} with {}", self.rank(), self.generation(), fmt::join(self.members(), " ")));
    const auto known = generations_.emplace(self.generation(), self.members()).first;
    std::set<int>& all = have_begun_[self.generation()];
    // A generation that only one process started before it died is unobservable.
    if (known->second != self.members() && all.size() == 1 && !network_.ports.contains(*all.begin())) {
      known->second = self.members();
      all.clear();
    }
    all.insert(self.port());
    if (known->second != self.members() && !is_harsh_ && wrong_.empty())
      wrong_ = fmt::format("conflicting versions of generation {} have started: {}", self.generation(), state());
    if (std::ssize(self.members()) < size_ / 2 + 1 && wrong_.empty())
      wrong_ = fmt::format("continued without a quorum: {}", state());
  }

  void run_until(double when) {
    while (clock_.now() < when && wrong_.empty()) {
      clock_.run_until(std::min(when, clock_.now() + 0.05));
      if (!ending_) start_again();
    }
  }

  // Restarts the processes that have exited.
  void start_again() {
    for (auto& [rank, one] : there_) {
      if (one && one->doing() == Process::Doing::over && !one->loop().stopped()) {
        tell(fmt::format("{} ended: {}", rank, one->ended()));
        for (const char* const untrue : {"the job is finishing", "at the end of the run", "control message"}) {
          if (one->ended().find(untrue) != std::string::npos) wrong_ = "incorrect error message: " + state();
        }
        one = nullptr;
      }
      const auto at_work = std::find_if(there_.begin(), there_.end(),
                                        [this](const auto& other) { return is_at_work(other.first); });
      if (!one && at_work != there_.end()) place(rank).join(*at_work->second);
    }
  }

  // Injects one fault, keeping a quorum healthy.
  void disturb(const Key& draw) {
    std::vector<int> sound;
    for (const auto& [rank, one] : there_) {
      const bool newest = one && one->generation() == generations_.rbegin()->first;
      if (newest && clock_.now() > blamed_[rank] + 1 && one->is_sound() && is_at_work(rank))
        sound.push_back(rank);
    }
    if (std::ssize(sound) <= size_ / 2 + 1) return;
    ++faults_;
    const int victim = sound[draw.at(0).below(sound.size())];
    const double lasts_s = 5 * draw.at(1).uniform();
    const auto what = draw.at(2).below(5);
    constexpr std::array names = {"is killed", "loses its host", "is stopped", "is partitioned", "reports a peer"};
    tell(fmt::format("{} {}, {:.2f} s", victim, names[what], lasts_s));
    switch (what) {
      case 0:
      case 1: return lose(victim, what == 1);
      case 2: {
        Process* const one = there_[victim].get();
        one->loop().stop();
        return clock_.at(clock_.now() + lasts_s, [this, victim, one] {
          if (there_[victim].get() == one) one->loop().go_on();
        });
      }
      case 3:
        network_.cut.insert(victim);
        return clock_.at(clock_.now() + lasts_s, [this, victim] { network_.cut.erase(victim); });
      default:
        blamed_[victim] = clock_.now(), there_[victim]->complain(sound[draw.at(3).below(sound.size())]);
    }
  }

  void tell(const std::string& what) { story_ += fmt::format("\n  {:.3f}: {}", clock_.now(), what); }
  [[nodiscard]] std::string state() const {
    std::string text = fmt::format("at {:.2f} s{}", clock_.now(), story_);
    for (const auto& [rank, one] : there_) {
      text += one ? fmt::format("; {}: {} generation {} of {}{}", rank, static_cast<int>(one->doing()),
                                one->generation(), fmt::join(one->members(), " "),
                                one->ended().empty() ? "" : ", " + one->ended())
                  : fmt::format("; {}: gone", rank);
    }
    return text;
  }

  VirtualClock clock_;
  const Key key_;
  Network network_;
  const int size_;
  const bool is_harsh_;
  std::string story_;
  std::map<int, double> blamed_;  // time of each rank's last failure report
  std::set<int> goes_;            // ranks about to be killed
  int ports_ = 0, faults_ = 0;
  bool ending_ = false;
  std::map<int, std::unique_ptr<Process>> there_;
  std::map<long, std::vector<int>> generations_;
  std::map<long, std::set<int>> have_begun_;  // by port
  std::string wrong_;
};

TEST(Membership, SurvivesRandomFaultsAndReadmitsRestartedRanks) {
  const Window range = tacit::test::seeds(tacit::test::affordable(300));
  int faults = 0;
  for (long seed = range.first; seed <= range.last; ++seed) {
    Job job(seed);
    const std::string wrong = job.play();
    EXPECT_TRUE(wrong.empty()) << "seed " << seed << ": " << wrong;
    faults += job.faults();
  }
  EXPECT_GT(faults, 3 * (range.last - range.first + 1));
}

// Occurs in about 1 of 100,000 seeds: two coordinators fail before a generation starts, and the first is
// restarted.
TEST(Membership, DoesNotMistakeARestartedRankForTheOldCoordinator) {
  EXPECT_EQ(Job(157473).play(), "");
}

}  // namespace
}  // namespace tacit::tcp::test::star_test
