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
#include "runner/table.h"
#include "tcp_ranks.h"

namespace tacit::tcp::test::tcp_backend_test {
namespace {

using testing::AllOf;
using testing::Each;
using testing::HasSubstr;

TEST(TcpBackend, RunsAndShutsDownCleanlyAtEverySize) {
  for (const int size : {1, 2, 3, 5, 8}) {
    const Ranks ranks(size);
    EXPECT_THAT(ranks.run([](Backend& backend) { backend.run(averaging(20)); }), Each(""))
        << size << " ranks";
  }
}

TEST(TcpBackend, RunsSeveralTimesInARow) {
  const Ranks ranks(3);
  EXPECT_THAT(ranks.run([](Backend& backend) {
    for (int k = 0; k < 4; ++k) {
      if (k % 2 == 0) backend.rendezvous({{"run", fmt::format("{}", k)}});
      backend.run(averaging(5));
    }
  }),
              Each(""));
}

TEST(TcpBackend, ListsAllMembersAfterTheRendezvous) {
  const Ranks ranks(3);
  EXPECT_THAT(ranks.run([](Backend& backend) {
    EXPECT_EQ(format_members(backend.processes()), "");
    backend.rendezvous({});
    EXPECT_THAT(format_members(backend.processes()),
                AllOf(HasSubstr("127.0.0.1"), HasSubstr("lo"), HasSubstr("pid")));
    EXPECT_EQ(std::ranges::count(format_members(backend.processes()), '\n'), 4);
  }),
              Each(""));
}

int option(int socket, int level, int name) {
  int value = 0;
  socklen_t size = sizeof value;
  return getsockopt(socket, level, name, &value, &size) == 0 ? value : -1;
}

// Covers control connections, data connections and listeners.
TEST(TcpBackend, SetsKeepaliveAndCloseOnExecOnAllSockets) {
  const Ranks ranks(3);
  std::atomic<int> connections = 0;
  EXPECT_THAT(ranks.run([&](Backend& backend) {
    backend.run(steps([&](Engine& engine, long step) {
      std::vector<double> scalars(1);
      Request request = engine.all_reduce({Channel::schedule, step, {}, scalars, {0, 1, engine.size()}});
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

TEST(TcpBackend, OneProcessPerHostWritesFiles) {
  const Ranks launched(3, [](int rank, JobSettings& settings) { settings.identity.local_rank = rank % 2; });
  EXPECT_THAT(launched.run([](Backend& backend) {
    EXPECT_EQ(backend.writes_host_files(), backend.first_rank() % 2 == 0);
  }),
              Each(""));
  const Ranks by_hand(3, [](int, JobSettings& settings) {
    settings.identity.local_rank = 0;
    settings.identity.launcher = "flags";
  });
  EXPECT_THAT(by_hand.run([](Backend& backend) {
    backend.rendezvous({});
    EXPECT_EQ(backend.writes_host_files(), backend.first_rank() == 0);
  }),
              Each(""));
}

TEST(TcpBackend, BroadcastsFromRankZero) {
  const Ranks ranks(3);
  EXPECT_THAT(ranks.run([](Backend& backend) {
    backend.rendezvous({});
    EXPECT_EQ(backend.broadcast(fmt::format("by rank {}", backend.first_rank())), "by rank 0");
    EXPECT_EQ(backend.broadcast(""), "");
  }),
              Each(""));
}

TEST(TcpBackend, ReportsTheMismatchedConfigEntryAndRanks) {
  const Ranks ranks(4);
  const auto errors = ranks.run([](Backend& backend) {
    backend.rendezvous({{"dim", "12"}, {"schedule", backend.first_rank() == 2 ? "every(8)" : "every(6)"}});
  });
  EXPECT_THAT(
      errors,
      Each(AllOf(HasSubstr("`schedule` is every(6) on ranks 0, 1 and 3 and every(8) on rank 2 (host "),
                 Not(HasSubstr("dim")))));
}

TEST(TcpBackend, ReportsAConfigMismatchBetweenRuns) {
  const Ranks ranks(2);
  const auto errors = ranks.run([](Backend& backend) {
    backend.rendezvous({{"method", "local"}});
    backend.run(averaging(3));
    backend.rendezvous({{"method", backend.first_rank() == 0 ? "gossip" : "local"}});
  });
  EXPECT_THAT(errors, Each(HasSubstr("`method` is gossip on rank 0")));
}

TEST(TcpBackend, AllRanksReportTheFailedRank) {
  for (int failed_rank = 0; failed_rank < 3; ++failed_rank) {
    const Ranks ranks(3);
    const auto errors = ranks.run([&](Backend& backend) {
      backend.run(steps([&](Engine& engine, long step) {
        if (engine.rank() == failed_rank && step == 3) fail("the disk is full");
        std::vector<double> scalars(1);
        Request request = engine.all_reduce({Channel::schedule, step, {}, scalars, {0, 1, 3}});
        request.finish();
        return true;
      }));
    });
    for (int rank = 0; rank < 3; ++rank) {
      const std::string& error = errors[static_cast<std::size_t>(rank)];
      if (rank == failed_rank) {
        EXPECT_EQ(error, "the disk is full");
      } else {
        EXPECT_TRUE(error.starts_with(fmt::format("rank {} (host ", failed_rank))) << error;
        EXPECT_TRUE(error.ends_with(" failed: the disk is full")) << error;
      }
    }
  }
}

TEST(TcpBackend, WaitsForRanksThatFinishLater) {
  const Ranks ranks(3);
  std::mutex mutex;
  std::vector<int> order;
  const auto errors = ranks.run([&](Backend& backend) {
    backend.run(steps([&](Engine& engine, long) {
      if (engine.rank() == 1) std::this_thread::sleep_for(std::chrono::milliseconds(300));
      const std::lock_guard lock(mutex);
      order.push_back(engine.rank());
      return false;
    }));
    const std::lock_guard lock(mutex);
    order.push_back(backend.first_rank() + 100);
  });
  EXPECT_THAT(errors, Each(""));
  ASSERT_EQ(order.size(), 6U);
  EXPECT_EQ(order[2], 1);
}

TEST(TcpBackend, ReportsARankThatLeftWhileOthersWait) {
  const Ranks ranks(3);
  const auto errors = ranks.run([](Backend& backend) {
    backend.rendezvous({});
    if (backend.first_rank() == 1) fail("no such file");
    backend.run(averaging(3));
  });
  EXPECT_EQ(errors[1], "no such file");
  EXPECT_THAT(errors[0], AllOf(HasSubstr("rank 1 (host "), HasSubstr("left the job")));
  EXPECT_EQ(errors[0], errors[2]);
}

TEST(TcpBackend, ReportsThatRankZeroLeftWhileOthersWait) {
  const Ranks ranks(3);
  const auto errors = ranks.run([](Backend& backend) {
    backend.rendezvous({});
    if (backend.first_rank() == 0) fail("no such file");
    backend.run(averaging(3));
  });
  EXPECT_EQ(errors[0], "no such file");
  EXPECT_THAT(errors[1], AllOf(HasSubstr("rank 0 (host "), HasSubstr("left the job")));
  EXPECT_EQ(errors[1], errors[2]);
}

// Sends a large message to the other rank. Rank 0 fails immediately, and rank 1 posts its receive only while
// rank 0's program is being destroyed.
class LargeSender final : public NodeProgram {
 public:
  struct Flags {
    std::atomic<bool> destroyed = false, received = false;
  };
  LargeSender(Engine& engine, Flags& flags)
      : engine_(engine), flags_(flags), payload_(std::size_t{8} << 20) {}
  ~LargeSender() override {
    if (rank_ != 0) return;
    flags_.destroyed = true;
    for (int k = 0; k < 50 && !flags_.received; ++k)
      std::this_thread::sleep_for(std::chrono::milliseconds(10));
  }
  bool advance() override {
    while (engine_.rank() == 1 && !flags_.destroyed)
      std::this_thread::sleep_for(std::chrono::milliseconds(1));
    const std::array other{1 - engine_.rank()};
    Request request =
        engine_.exchange({Channel::gossip, 0, {{}, payload_, {}}, other, other, payload_.size()});
    if (engine_.rank() == 0) fail("the disk is full");
    request.wait();
    flags_.received = true;
    return false;
  }

 private:
  Engine& engine_;
  const int rank_ = engine_.rank();  // the engine is destroyed first
  Flags& flags_;
  std::vector<std::byte> payload_;
};

TEST(TcpBackend, DoesNotReadTheBuffersOfADestroyedProgram) {
  LargeSender::Flags flags;
  const auto errors = Ranks(2).run([&](Backend& backend) {
    backend.run([&](Engine& engine) { return std::make_unique<LargeSender>(engine, flags); });
  });
  EXPECT_FALSE(flags.received);
  EXPECT_THAT(errors[1], AllOf(HasSubstr("rank 0"), HasSubstr("the disk is full")));
}

TEST(TcpBackend, TimesOutOnARankThatMakesNoProgress) {
  const Ranks ranks(3, [](int, JobSettings& settings) { settings.timeout_s = 0.5; });
  const auto errors = ranks.run([](Backend& backend) {
    backend.rendezvous({});
    if (backend.first_rank() == 2) std::this_thread::sleep_for(std::chrono::seconds(2));
    backend.run(averaging(3));
  });
  EXPECT_THAT(errors, Each(AllOf(HasSubstr("rank 2"), HasSubstr("to start"), HasSubstr("timeout_s"))));
}

TEST(TcpBackend, DetectsRanksThatRunDifferentPrograms) {
  const Ranks ranks(2);
  const auto errors = ranks.run([](Backend& backend) {
    backend.rendezvous({});
    if (backend.first_rank() == 1) backend.broadcast("");
    backend.run(averaging(1));
  });
  EXPECT_THAT(errors, Each(HasSubstr("must run the same program")));
}

TEST(TcpBackend, RejectsFurtherUseAfterAFailure) {
  const Ranks ranks(2);
  EXPECT_THAT(ranks.run([](Backend& backend) {
    EXPECT_THROW(backend.rendezvous({{"rank", fmt::format("{}", backend.first_rank())}}), RuntimeError);
    backend.run(averaging(1));
  }),
              Each(HasSubstr("`rank` is 0 on rank 0")));
}

}  // namespace
}  // namespace tacit::tcp::test::tcp_backend_test
