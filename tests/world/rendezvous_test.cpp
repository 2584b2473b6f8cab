// Tests how the ranks of a job find each other, and the errors if they do not.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <fstream>
#include <thread>

#include "base/error.h"
#include "raw_socket.h"
#include "tcp_ranks.h"
#include "world/interface.h"

namespace tacit::tcp::test::rendezvous_test {
namespace {

using testing::AllOf;
using testing::Each;
using testing::HasSubstr;
using testing::Not;

void meet(World& world) {
  world.meet({});
}

int free_port() {
  return RawPort().number();
}

// Configures the ranks to rendezvous at a fixed port.
Change at_port(int port, Change more = {}) {
  return [port, more](int rank, JobSettings& settings) {
    settings.rendezvous.clear();
    settings.any_port = false;
    settings.identity.master = "127.0.0.1";
    settings.identity.port = port;
    if (more) more(rank, settings);
  };
}

TEST(Rendezvous, NeedsOnlyThePortOfRankZero) {
  const Ranks ranks(3, at_port(free_port()));
  EXPECT_THAT(ranks.run([](World& world) { world.run(averaging(3)); }), Each(""));
}

TEST(Rendezvous, WaitsForALateRankZero) {
  for (const bool by_file : {true, false}) {
    const Ranks ranks(2, by_file ? Change() : at_port(free_port()));
    EXPECT_THAT(ranks.run([](World& world) {
      if (world.first() == 0) std::this_thread::sleep_for(std::chrono::milliseconds(300));
      world.run(averaging(3));
    }),
                Each(""));
  }
}

TEST(Rendezvous, TriesTheNextPortsIfTheLauncherUsesTheFirst) {
  const RawPort launcher;
  const Ranks ranks(
      3, at_port(launcher.number(), [](int, JobSettings& settings) { settings.identity.port_taken = true; }));
  EXPECT_THAT(ranks.run([](World& world) { world.run(averaging(3)); }), Each(""));
}

TEST(Rendezvous, ReportsAPortInUse) {
  const RawPort other;
  const Ranks ranks(2, at_port(other.number()));
  EXPECT_THAT(ranks.run_one(0, meet),
              AllOf(HasSubstr(fmt::format("port {} is in use", other.number())), HasSubstr("ss -ltnp")));
}

TEST(Rendezvous, ReportsTheAddressOfAMissingMaster) {
  const int port = free_port();
  const Ranks ranks(2, at_port(port, [](int, JobSettings& settings) { settings.start_s = 0.4; }));
  EXPECT_THAT(ranks.run_one(1, meet), AllOf(HasSubstr("rank 1"), HasSubstr("rank 0"), HasSubstr("127.0.0.1"),
                                            HasSubstr(fmt::format("port {}", port)), HasSubstr("refused")));
  const Ranks filed(2, [](int, JobSettings& settings) { settings.start_s = 0.4; });
  EXPECT_THAT(filed.run_one(1, meet), AllOf(HasSubstr("rank 0"), HasSubstr("rendezvous")));
}

TEST(Rendezvous, ReportsMissingAndConnectedRanks) {
  const Ranks ranks(5, [](int, JobSettings& settings) { settings.start_s = 1; });
  const auto errors = ranks.run([](World& world) {
    if (world.first() == 1 || world.first() == 3) return;
    world.meet({});
  });
  for (const int rank : {0, 2, 4}) {
    EXPECT_THAT(errors[static_cast<std::size_t>(rank)],
                AllOf(HasSubstr("for ranks 1 and 3 of 5"), HasSubstr("connected: rank 2 (host "),
                      HasSubstr(", rank 4 (host "), HasSubstr("127.0.0.1")));
  }
}

// A stale file may name a closed port, an unrelated server or another job.
TEST(Rendezvous, IgnoresAStaleFile) {
  const RawPort stranger;
  for (const int port : {free_port(), stranger.number()}) {
    const Ranks ranks(2);
    write_place(ranks.settings(0).rendezvous, {"127.0.0.1", port});
    EXPECT_THAT(ranks.run([](World& world) {
      if (world.first() == 0) std::this_thread::sleep_for(std::chrono::milliseconds(100));
      world.run(averaging(3));
    }),
                Each(""));
  }
}

TEST(Rendezvous, IgnoresADifferentJob) {
  const auto named = [](const std::string& job) {
    return [job](int, JobSettings& settings) { settings.identity.job = job; };
  };
  const Ranks earlier(2, named("earlier")), later(2, named("later"));
  std::string error;
  std::jthread waiting([&] { error = earlier.run_one(0, [](World& world) { world.meet({}); }); });
  while (!read_place(earlier.settings(0).rendezvous))
    std::this_thread::sleep_for(std::chrono::milliseconds(5));
  write_place(later.settings(0).rendezvous, *read_place(earlier.settings(0).rendezvous));
  EXPECT_THAT(later.run([](World& world) {
    if (world.first() == 0) std::this_thread::sleep_for(std::chrono::milliseconds(200));
    world.run(averaging(3));
  }),
              Each(""));
  EXPECT_EQ(earlier.run_one(1, meet), "");
  waiting.join();
  EXPECT_EQ(error, "");
}

TEST(Rendezvous, IgnoresIncompleteFiles) {
  const ScratchFolder folder;
  const std::string path = (folder.path() / "place").string();
  EXPECT_FALSE(read_place(path));
  write_place(path, {"::1", 4711});
  EXPECT_EQ(read_place(path)->address, "::1");
  EXPECT_EQ(read_place(path)->port, 4711);
  for (const char* wrong :
       {"", "tacit-rendezvous-1", "tacit-rendezvous-1\n", "tacit-rendezvous-1\n127.0.0.1",
        "tacit-rendezvous-1\n127.0.0.1 0\n", "tacit-rendezvous-1\n127.0.0.1 65536\n", "else\n1 2\n"}) {
    folder.write("place", wrong);
    EXPECT_FALSE(read_place(path)) << wrong;
  }
  folder.write("place", std::string(1 << 20, 'x'));
  EXPECT_FALSE(read_place(path));
}

TEST(Rendezvous, RemovesItsFile) {
  const Ranks ranks(2);
  EXPECT_THAT(ranks.run(meet), Each(""));
  EXPECT_TRUE(std::filesystem::is_empty(ranks.folder().path()));
}

TEST(Rendezvous, RejectsADifferentSecretAndReportsItOnAllRanks) {
  const Ranks ranks(3, at_port(free_port(), [](int rank, JobSettings& settings) {
                      settings.start_s = 1;
                      settings.environment = only({{"TACIT_SECRET", rank == 2 ? other_secret : some_secret}});
                    }));
  const auto errors = ranks.run(meet);
  EXPECT_THAT(errors[2], AllOf(HasSubstr("rank 2"), HasSubstr("different secret"), HasSubstr("TACIT_SECRET")));
  for (const int rank : {0, 1}) {
    EXPECT_THAT(
        errors[static_cast<std::size_t>(rank)],
        AllOf(HasSubstr("for rank 2 of 3"), HasSubstr("different secret"), HasSubstr("claiming rank 2")));
  }
}

TEST(Rendezvous, RejectsARankOfADifferentJob) {
  const Ranks ranks(2, at_port(free_port(), [](int rank, JobSettings& settings) {
                      settings.start_s = 1;
                      settings.identity.job = rank == 1 ? "mine" : "yours";
                    }));
  const auto errors = ranks.run(meet);
  EXPECT_THAT(errors[1], HasSubstr("different job"));
  EXPECT_THAT(errors[0], AllOf(HasSubstr("for rank 1 of 2"), HasSubstr("different job")));
}

TEST(Rendezvous, ReportsADuplicateRank) {
  const Ranks ranks(4, [](int rank, JobSettings& settings) {
    if (rank == 3) settings.identity.rank = 1;
  });
  const auto errors = ranks.run(meet);
  for (const int rank : {0, 1, 3}) {
    EXPECT_THAT(errors[static_cast<std::size_t>(rank)],
                HasSubstr("two processes claim rank 1: rank 1 (host "));
  }
}

TEST(Rendezvous, RejectsADuplicateRankAfterTheRendezvous) {
  const Ranks ranks(3, [](int rank, JobSettings& settings) {
    settings.identity.size = 2;
    settings.identity.rank = rank % 2;
  });
  std::vector<std::string> errors(2);
  std::string late;
  {
    std::jthread others([&] {
      const std::jthread zero([&] {
        errors[0] = ranks.run_one(0, [](World& world) {
          world.run(averaging(3));
          std::this_thread::sleep_for(std::chrono::milliseconds(500));
          world.run(averaging(3));
        });
      });
      errors[1] = ranks.run_one(1, [&](World& world) {
        world.run(averaging(3));
        late = ranks.run_one(1, meet);
        world.run(averaging(3));
      });
    });
  }
  EXPECT_THAT(errors, Each(""));
  EXPECT_THAT(late, HasSubstr("two processes claim rank 1"));
}

// These ranks are threads, so they share a process ID, as ranks in containers often do.
TEST(Rendezvous, DoesNotMistakeADuplicateRankWithTheSamePidForAReconnection) {
  const Ranks ranks(2, [](int, JobSettings& settings) {
    settings.least = 1;
    settings.environment = only({{"TACIT_LAUNCH", "1"}});  // connect as a founding rank instead of joining
  });
  std::string duplicate;
  const auto errors = ranks.run([&](World& world) {
    world.meet({});
    world.let_members_change(true);
    world.broadcast("");
    if (world.first() == 1) duplicate = ranks.run_one(1, meet);
    world.run(averaging(3));
  });
  EXPECT_THAT(errors, Each(""));
  EXPECT_THAT(duplicate, HasSubstr("two processes claim rank 1"));
}

TEST(Rendezvous, ReportsAJobSizeMismatch) {
  const Ranks ranks(3, [](int rank, JobSettings& settings) {
    if (rank == 2) settings.identity.size = 4;
  });
  EXPECT_THAT(ranks.run(meet), Each(AllOf(HasSubstr("rank 0 expects 3 processes"),
                                          HasSubstr("4 are expected by rank 2"))));
}

TEST(Rendezvous, RequiresASecretOnExternalInterfaces) {
  const auto all = interfaces();
  const auto outer = std::ranges::find_if(
      all, [](const Interface& one) { return !one.loopback && one.address.find(':') == std::string::npos; });
  if (outer == all.end()) GTEST_SKIP() << "this machine has only a loopback interface";
  const auto with = [&](const Environment& environment) {
    return Ranks(2, [&, environment](int, JobSettings& settings) {
      settings.interface = "=" + outer->name;
      settings.environment = environment;
    });
  };
  EXPECT_THAT(with(only({})).run_one(0, meet),
              AllOf(HasSubstr(outer->address), HasSubstr("no secret is set"),
                    HasSubstr("openssl rand -hex 32"), HasSubstr("chmod 600"), HasSubstr("tacit launch"),
                    HasSubstr("torchrun"), HasSubstr("runtime_env")));
  const Ranks safe = with(only({{"TACIT_SECRET", some_secret}}));
  EXPECT_THAT(safe.run([&](World& world) {
    world.meet({});
    EXPECT_THAT(world.table(), HasSubstr(outer->name));
    world.run(averaging(3));
  }),
              Each(""));
}

TEST(Rendezvous, ReportsAnUnknownInterface) {
  const Ranks ranks(2, [](int, JobSettings& settings) {
    settings.environment = only({{"TACIT_SOCKET_IFNAME", "nosuch7"}});
  });
  EXPECT_THAT(ranks.run_one(0, meet), AllOf(HasSubstr("nosuch7"), HasSubstr("lo")));
}

}  // namespace
}  // namespace tacit::tcp::test::rendezvous_test
