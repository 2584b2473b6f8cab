// Tests a TCP job from the rendezvous to the shutdown.
#include <fcntl.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <chrono>
#include <mutex>
#include <thread>

#include "base/error.h"
#include "tcp_ranks.h"

namespace tacit::tcp::test::tcp_world_test {
namespace {

using testing::AllOf;
using testing::Each;
using testing::HasSubstr;

TEST(Tcp, RunsAndShutsDownCleanlyAtEverySize) {
  for (const int size : {1, 2, 3, 5, 8}) {
    const Ranks ranks(size);
    EXPECT_THAT(ranks.run([](World& world) { world.run(averaging(20)); }), Each("")) << size << " ranks";
  }
}

TEST(Tcp, RunsSeveralTimesInARow) {
  const Ranks ranks(3);
  EXPECT_THAT(ranks.run([](World& world) {
    for (int k = 0; k < 4; ++k) {
      if (k % 2 == 0) world.meet({{"run", fmt::format("{}", k)}});
      world.run(averaging(5));
    }
  }),
              Each(""));
}

TEST(Tcp, ListsAllMembersAfterTheRendezvous) {
  const Ranks ranks(3);
  EXPECT_THAT(ranks.run([](World& world) {
    EXPECT_EQ(world.table(), "");
    world.meet({});
    EXPECT_THAT(world.table(), AllOf(HasSubstr("127.0.0.1"), HasSubstr("lo"), HasSubstr("pid")));
    EXPECT_EQ(std::ranges::count(world.table(), '\n'), 4);
  }),
              Each(""));
}

int option(int socket, int level, int name) {
  int value = 0;
  socklen_t size = sizeof value;
  return getsockopt(socket, level, name, &value, &size) == 0 ? value : -1;
}

// Covers control connections, data connections and listeners.
TEST(Tcp, SetsKeepaliveAndCloseOnExecOnAllSockets) {
  const Ranks ranks(3);
  std::atomic<int> connections = 0;
  EXPECT_THAT(ranks.run([&](World& world) {
    world.run(steps([&](Engine& engine, long step) {
      std::vector<double> scalars(1);
      Request request = engine.mean({Channel::agreement, step, {}, scalars, {0, 1, engine.size()}});
      request.finish();
      for (int socket = 3; step == 2 && engine.rank() == 0 && socket < 1000; ++socket) {
        if (option(socket, SOL_SOCKET, SO_DOMAIN) != AF_INET) continue;
        EXPECT_EQ(fcntl(socket, F_GETFD), FD_CLOEXEC);
        if (option(socket, SOL_SOCKET, SO_ACCEPTCONN) != 0) continue;
        ++connections;
        EXPECT_EQ(option(socket, SOL_SOCKET, SO_KEEPALIVE), 1);
        EXPECT_EQ(option(socket, IPPROTO_TCP, TCP_KEEPIDLE), 60);
      }
      return step < 3;
    }));
  }),
              Each(""));
  EXPECT_EQ(connections, 2 * (2 + 3));
}

TEST(Tcp, OneProcessPerHostWritesFiles) {
  const Ranks launched(3, [](int rank, JobSettings& settings) { settings.identity.local_rank = rank % 2; });
  EXPECT_THAT(launched.run([](World& world) { EXPECT_EQ(world.keeps_files(), world.first() % 2 == 0); }),
              Each(""));
  const Ranks by_hand(3, [](int, JobSettings& settings) {
    settings.identity.local_rank = 0;
    settings.identity.family = "flags";
  });
  EXPECT_THAT(by_hand.run([](World& world) {
    world.meet({});
    EXPECT_EQ(world.keeps_files(), world.first() == 0);
  }),
              Each(""));
}

TEST(Tcp, BroadcastsFromRankZero) {
  const Ranks ranks(3);
  EXPECT_THAT(ranks.run([](World& world) {
    world.meet({});
    EXPECT_EQ(world.broadcast(fmt::format("by rank {}", world.first())), "by rank 0");
    EXPECT_EQ(world.broadcast(""), "");
  }),
              Each(""));
}

TEST(Tcp, ReportsTheMismatchedConfigEntryAndRanks) {
  const Ranks ranks(4);
  const auto errors = ranks.run([](World& world) {
    world.meet({{"dim", "12"}, {"schedule", world.first() == 2 ? "every(8)" : "every(6)"}});
  });
  EXPECT_THAT(
      errors,
      Each(AllOf(HasSubstr("`schedule` is every(6) on ranks 0, 1 and 3 and every(8) on rank 2 (host "),
                 Not(HasSubstr("dim")))));
}

TEST(Tcp, ReportsAConfigMismatchBetweenRuns) {
  const Ranks ranks(2);
  const auto errors = ranks.run([](World& world) {
    world.meet({{"method", "local"}});
    world.run(averaging(3));
    world.meet({{"method", world.first() == 0 ? "gossip" : "local"}});
  });
  EXPECT_THAT(errors, Each(HasSubstr("`method` is gossip on rank 0")));
}

TEST(Tcp, AllRanksReportTheFailedRank) {
  for (int culprit = 0; culprit < 3; ++culprit) {
    const Ranks ranks(3);
    const auto errors = ranks.run([&](World& world) {
      world.run(steps([&](Engine& engine, long step) {
        if (engine.rank() == culprit && step == 3) fail("the disk is full");
        std::vector<double> scalars(1);
        Request request = engine.mean({Channel::agreement, step, {}, scalars, {0, 1, 3}});
        request.finish();
        return true;
      }));
    });
    for (int rank = 0; rank < 3; ++rank) {
      const std::string& error = errors[static_cast<std::size_t>(rank)];
      if (rank == culprit) {
        EXPECT_EQ(error, "the disk is full");
      } else {
        EXPECT_TRUE(error.starts_with(fmt::format("rank {} (host ", culprit))) << error;
        EXPECT_TRUE(error.ends_with(" failed: the disk is full")) << error;
      }
    }
  }
}

TEST(Tcp, WaitsForRanksThatFinishLater) {
  const Ranks ranks(3);
  std::mutex mutex;
  std::vector<int> order;
  const auto errors = ranks.run([&](World& world) {
    world.run(steps([&](Engine& engine, long) {
      if (engine.rank() == 1) std::this_thread::sleep_for(std::chrono::milliseconds(300));
      const std::lock_guard lock(mutex);
      order.push_back(engine.rank());
      return false;
    }));
    const std::lock_guard lock(mutex);
    order.push_back(world.first() + 100);
  });
  EXPECT_THAT(errors, Each(""));
  ASSERT_EQ(order.size(), 6U);
  EXPECT_EQ(order[2], 1);
}

TEST(Tcp, ReportsARankThatLeftWhileOthersWait) {
  const Ranks ranks(3);
  const auto errors = ranks.run([](World& world) {
    world.meet({});
    if (world.first() == 1) fail("no such file");
    world.run(averaging(3));
  });
  EXPECT_EQ(errors[1], "no such file");
  EXPECT_THAT(errors[0], AllOf(HasSubstr("rank 1 (host "), HasSubstr("left the job")));
  EXPECT_EQ(errors[0], errors[2]);
}

TEST(Tcp, ReportsThatRankZeroLeftWhileOthersWait) {
  const Ranks ranks(3);
  const auto errors = ranks.run([](World& world) {
    world.meet({});
    if (world.first() == 0) fail("no such file");
    world.run(averaging(3));
  });
  EXPECT_EQ(errors[0], "no such file");
  EXPECT_THAT(errors[1], AllOf(HasSubstr("rank 0 (host "), HasSubstr("left the job")));
  EXPECT_EQ(errors[1], errors[2]);
}

// Sends a large message to the other rank. Rank 0 fails immediately, and rank 1 posts its receive only while
// rank 0's program is being destroyed.
class Speaker final : public NodeProgram {
 public:
  struct Seen {
    std::atomic<bool> gone = false, heard = false;
  };
  Speaker(Engine& engine, Seen& seen) : engine_(engine), seen_(seen), said_(std::size_t{8} << 20) {}
  ~Speaker() override {
    if (engine_.rank() != 0) return;
    seen_.gone = true;
    for (int k = 0; k < 50 && !seen_.heard; ++k) std::this_thread::sleep_for(std::chrono::milliseconds(10));
  }
  bool advance() override {
    while (engine_.rank() == 1 && !seen_.gone) std::this_thread::sleep_for(std::chrono::milliseconds(1));
    const std::array other{1 - engine_.rank()};
    Request request = engine_.exchange({Channel::gossip, 0, {{}, said_, {}}, other, other, said_.size()});
    if (engine_.rank() == 0) fail("the disk is full");
    request.wait();
    seen_.heard = true;
    return false;
  }

 private:
  Engine& engine_;
  Seen& seen_;
  std::vector<std::byte> said_;
};

TEST(Tcp, DoesNotReadTheBuffersOfADestroyedProgram) {
  Speaker::Seen seen;
  const auto errors = Ranks(2).run([&](World& world) {
    world.run([&](Engine& engine) { return std::make_unique<Speaker>(engine, seen); });
  });
  EXPECT_FALSE(seen.heard);
  EXPECT_THAT(errors[1], AllOf(HasSubstr("rank 0"), HasSubstr("the disk is full")));
}

TEST(Tcp, TimesOutOnARankThatMakesNoProgress) {
  const Ranks ranks(3, [](int, JobSettings& settings) { settings.timeout_s = 0.5; });
  const auto errors = ranks.run([](World& world) {
    world.meet({});
    if (world.first() == 2) std::this_thread::sleep_for(std::chrono::seconds(2));
    world.run(averaging(3));
  });
  EXPECT_THAT(errors, Each(AllOf(HasSubstr("rank 2"), HasSubstr("to start"), HasSubstr("timeout_s"))));
}

TEST(Tcp, DetectsRanksThatRunDifferentPrograms) {
  const Ranks ranks(2);
  const auto errors = ranks.run([](World& world) {
    world.meet({});
    if (world.first() == 1) world.broadcast("");
    world.run(averaging(1));
  });
  EXPECT_THAT(errors, Each(HasSubstr("must run the same program")));
}

TEST(Tcp, RejectsFurtherUseAfterAFailure) {
  const Ranks ranks(2);
  EXPECT_THAT(ranks.run([](World& world) {
    EXPECT_THROW(world.meet({{"rank", fmt::format("{}", world.first())}}), Error);
    world.run(averaging(1));
  }),
              Each(HasSubstr("`rank` is 0 on rank 0")));
}

}  // namespace
}  // namespace tacit::tcp::test::tcp_world_test
