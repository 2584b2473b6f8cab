// Tests failure detection when a process dies or hangs.
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <spawn.h>

#include <csignal>
#include <cstring>

#include "tcp_house.h"
#include "world/tcp/coordinator.h"

namespace tacit::tcp::test::control_test {
namespace {

using testing::AllOf;
using testing::HasSubstr;
using testing::StartsWith;

constexpr double silence_s = 1;
// Generous, to allow for loaded machines.
constexpr double bound_s = 15;

Ranks three() {
  return Ranks(3, [](int, JobSettings& settings) { settings.silence_s = silence_s; });
}

// Runs all-reduces until the job fails.
Ranks::Body endless(const Ranks& ranks) {
  return [&ranks](World& world) {
    world.run(steps([&ranks](Engine& engine, long step) {
      engine.computing();
      std::vector<double> scalars(1);
      Request request = engine.mean({Channel::agreement, step, {}, scalars, {0, 1, engine.size()}});
      request.finish();
      if (step == 20) mark(ranks, engine.rank());
      return true;
    }));
  };
}

// Rank 1 computes forever while the others wait for it.
Ranks::Body busy(const Ranks& ranks) {
  return [&ranks](World& world) {
    world.run(steps([&ranks](Engine& engine, long step) {
      engine.computing();
      mark(ranks, engine.rank());
      if (engine.rank() == 1) std::this_thread::sleep_for(std::chrono::hours(1));
      std::vector<double> scalars(1);
      Request request = engine.mean({Channel::agreement, step, {}, scalars, {0, 1, engine.size()}});
      request.wait();
      return true;
    }));
  };
}

void expect_named(const Ranks& ranks, const Ranks::Body& body, int signal, int victim) {
  Forked job(ranks, body);
  for (int rank = 0; rank < ranks.size(); ++rank) job.await_mark(rank);
  std::this_thread::sleep_for(std::chrono::milliseconds(600));  // let every rank report its status
  job.signal(victim, signal);
  const std::string name = fmt::format("rank {} (host ", victim);
  const std::string pid = fmt::format(", pid {})", job.pid(victim));
  for (int rank = 0; rank < ranks.size(); ++rank) {
    if (rank == victim) continue;
    const std::string error = job.ended(rank, bound_s);
    EXPECT_THAT(error, AllOf(StartsWith(name), HasSubstr(pid), HasSubstr("step"), HasSubstr("min_ranks=N")))
        << "rank " << rank;
    if (::testing::Test::HasFailure()) return;
  }
}

TEST(Control, ReportsAKilledProcess) {
  for (int victim = 0; victim < 3; ++victim) {
    const Ranks ranks = three();
    expect_named(ranks, endless(ranks), SIGKILL, victim);
  }
}

TEST(Control, ReportsAStoppedProcess) {
  for (const int victim : {0, 2}) {
    const Ranks ranks = three();
    expect_named(ranks, endless(ranks), SIGSTOP, victim);
  }
}

TEST(Control, ReportsAProcessLostDuringCompute) {
  for (const int signal : {SIGKILL, SIGSTOP}) {
    const Ranks ranks = three();
    expect_named(ranks, busy(ranks), signal, 1);
  }
}

// Stops both peers of the coordinator. Returns its error, or "" if it has completed the run alone.
std::string outcome_for_lone_coordinator(int least) {
  const Ranks ranks(3, [least](int, JobSettings& settings) {
    settings.silence_s = silence_s;
    settings.least = least;
  });
  Forked job(ranks, [&](World& world) {
    world.meet({});
    world.let_members_change(true);
    while (world.nodes() > 1) {
      try {
        endless(ranks)(world);
      } catch (const Regroup&) {
        continue;
      }
    }
    world.run(averaging(3));
  });
  for (int rank = 0; rank < ranks.size(); ++rank) job.await_mark(rank);
  job.signal(1, SIGSTOP);
  job.signal(2, SIGSTOP);
  return job.ended(0, bound_s);
}

TEST(Control, CoordinatorOutlivesAllPeersOnlyIfOneRankIsAQuorum) {
  EXPECT_EQ(outcome_for_lone_coordinator(1), "");
  EXPECT_THAT(outcome_for_lone_coordinator(2), HasSubstr("disconnected from the network"));
}

// Starts a long-lived child, either by fork (like a PyTorch data loader) or by spawning a program.
pid_t leave_behind(bool forked) {
  const char* words[] = {"sleep", "60", nullptr};
  pid_t child = 0;
  if (!forked)
    return posix_spawnp(&child, words[0], nullptr, nullptr, const_cast<char**>(words), environ), child;
  child = fork();
  if (child != 0) return child;
  std::this_thread::sleep_for(std::chrono::seconds(60));
  _exit(0);
}

// The failure must be detected long before the heartbeat timeout.
TEST(Control, ReportsAKilledProcessWhoseChildSurvives) {
  for (const bool forked : {true, false}) {
    const Ranks ranks(3, [](int, JobSettings& settings) { settings.silence_s = 300; });
    Forked job(ranks, [&](World& world) {
      world.run(steps([&](Engine& engine, long step) {
        std::vector<double> scalars(1);
        Request request = engine.mean({Channel::agreement, step, {}, scalars, {0, 1, engine.size()}});
        request.finish();
        if (step == 5 && engine.rank() == 2)
          ranks.folder().write("child", fmt::format("{}", leave_behind(forked)));
        if (step == 20) mark(ranks, engine.rank());
        return true;
      }));
    });
    for (int rank = 0; rank < 3; ++rank) job.await_mark(rank);
    job.signal(2, SIGKILL);
    EXPECT_THAT(job.ended(0, bound_s), StartsWith("rank 2 (host ")) << (forked ? "forked" : "spawned");
    EXPECT_THAT(job.ended(1, bound_s), StartsWith("rank 2 (host "));
    EXPECT_EQ(kill(std::stoi(ScratchFolder::read(ranks.folder().path() / "child")), SIGKILL), 0);
  }
}

TEST(Control, ResumedProcessReceivesTheJobsError) {
  const Ranks ranks = three();
  Forked job(ranks, endless(ranks));
  for (int rank = 0; rank < 3; ++rank) job.await_mark(rank);
  job.signal(2, SIGSTOP);
  const std::string error = job.ended(0, bound_s);
  EXPECT_THAT(error, HasSubstr("no heartbeat for 1 s"));
  EXPECT_EQ(job.ended(1, bound_s), error);
  job.signal(2, SIGCONT);
  EXPECT_EQ(job.ended(2, bound_s), error);
}

// After resuming, it reads the pending reports and does not consider the other ranks dead.
TEST(Control, ResumedRankZeroReportsItselfAsFailed) {
  const Ranks ranks = three();
  Forked job(ranks, endless(ranks));
  for (int rank = 0; rank < 3; ++rank) job.await_mark(rank);
  job.signal(0, SIGSTOP);
  for (const int rank : {1, 2}) EXPECT_THAT(job.ended(rank, bound_s), StartsWith("rank 0 (host "));
  job.signal(0, SIGCONT);
  EXPECT_THAT(job.ended(0, bound_s), StartsWith("rank 0 (host "));
}

TEST(Control, SurvivesAPauseShorterThanTheHeartbeatTimeout) {
  const Ranks ranks(3);
  Forked job(ranks, [&](World& world) {
    world.run(steps([&ranks](Engine& engine, long step) {
      std::vector<double> scalars(1);
      Request request = engine.mean({Channel::agreement, step, {}, scalars, {0, 1, engine.size()}});
      request.finish();
      if (step == 20) mark(ranks, engine.rank());
      return step < 400;
    }));
  });
  job.await_mark(1);
  job.signal(1, SIGSTOP);
  std::this_thread::sleep_for(std::chrono::milliseconds(700));
  job.signal(1, SIGCONT);
  for (int rank = 0; rank < 3; ++rank) EXPECT_EQ(job.ended(rank, 60), "");
}

TEST(Control, SurvivesComputeLongerThanTheHeartbeatTimeout) {
  const Ranks ranks(2, [](int, JobSettings& settings) { settings.silence_s = 0.3; });
  EXPECT_THAT(ranks.run([](World& world) {
    world.run(steps([](Engine& engine, long step) {
      if (engine.rank() == 1) std::this_thread::sleep_for(std::chrono::milliseconds(900));
      std::vector<double> scalars(1);
      Request request = engine.mean({Channel::agreement, step, {}, scalars, {0, 1, 2}});
      request.finish();
      return step < 1;
    }));
  }),
              testing::Each(""));
}

TEST(Control, LeaveWaitsForADelayedAcknowledgment) {
  House house;
  Called called = house.call(house.number(), hello_of(2));
  Membership members(2, 4);
  std::unique_ptr<Control> rank;
  Alarm way;
  std::atomic<bool> heard = false;
  const std::string bye = message(MessageType::bye, "");
  house.loop().run([&] {
    rank = make_client(house.loop(), members, {}, Centre{0, std::move(called.stream), {}});
    way = house.loop().after(1.5, [&] {
      heard = true;
      write_whole(*house.peers()[0].stream, std::as_bytes(std::span(bye)), [](const auto&) {});
    });
  });
  rank->leave();
  EXPECT_TRUE(heard);
  house.loop().stop();
}

// A stream that delivers one message and blocks writes until unblock() is called.
class HeldUp final : public Stream {
 public:
  HeldUp(Loop& loop, std::string says) : loop_(loop), says_(std::move(says)) {}

  void read_some(std::span<std::byte> into, Done done) override {
    const std::size_t count = std::min(into.size(), says_.size());
    if (count == 0) return;
    std::memcpy(into.data(), says_.data(), count);
    says_.erase(0, count);
    loop_.post([=] { done({}, count); });
  }
  void write_some(std::span<const std::span<const std::byte>> pieces, Done done) override {
    written_ = [this, done, count = pieces.front().size()] { loop_.post([=] { done({}, count); }); };
    if (let_) written_();
  }
  void stop() override {}
  void let() {
    let_ = true;
    if (written_) written_();
  }

 private:
  Loop& loop_;
  std::string says_;
  std::function<void()> written_;
  bool let_ = false;
};

// Rank 0 may exit as soon as it has the result, as children of Python's `multiprocessing` do.
TEST(Control, RankZeroGetsTheResultOnlyAfterSendingIt) {
  Loop loop([](const std::string& what) { ADD_FAILURE() << what; });
  Membership members(0, 2);
  std::unique_ptr<Coordinator> coordinator;
  HeldUp* way = nullptr;
  loop.run([&] {
    coordinator = std::make_unique<Coordinator>(loop, members, Patience{});
    auto stream = std::make_unique<HeldUp>(loop, message(MessageType::part, pack(Part{1, Cause{}, "b"})));
    way = stream.get();
    Hello hello = hello_of(1);
    hello.size = 2;
    coordinator->enter({std::move(stream), hello, "there"});
  });
  auto whole = std::async(std::launch::async, [&] {
    return coordinator->gather(Cause{}, "a", [](const auto& parts) { return parts[0] + parts[1]; });
  });
  EXPECT_EQ(whole.wait_for(std::chrono::milliseconds(500)), std::future_status::timeout);
  loop.run([&] { way->let(); });
  EXPECT_EQ(whole.get(), "ab");
  loop.stop();
}

TEST(Control, HandlesVeryLargeTimeouts) {
  const Ranks ranks(2, [](int, JobSettings& settings) {
    settings.start_s = settings.timeout_s = settings.silence_s = 1e10;
  });
  EXPECT_THAT(ranks.run([](World& world) {
    if (world.first() == 1) std::this_thread::sleep_for(std::chrono::milliseconds(50));
    world.meet({});
    std::this_thread::sleep_for(std::chrono::milliseconds(600));  // several heartbeats
    world.run(averaging(5));
  }),
              testing::Each(""));
}

}  // namespace
}  // namespace tacit::tcp::test::control_test
