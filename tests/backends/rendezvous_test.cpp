// Tests how the ranks of a job find each other, and the errors if they do not.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <fstream>
#include <thread>

#include "backends/interface.h"
#include "base/error.h"
#include "raw_socket.h"
#include "runner/table.h"
#include "tcp_ranks.h"

namespace tacit::tcp::test::rendezvous_test {
namespace {

using testing::AllOf;
using testing::Each;
using testing::HasSubstr;
using testing::Not;

void rendezvous(Backend& backend) {
  backend.rendezvous({});
}

int free_port() {
  return RawListener().port();
}

// Configures the ranks to rendezvous at a fixed port.
Configure at_port(int port, Configure more = {}) {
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
  EXPECT_THAT(ranks.run([](Backend& backend) { backend.run(averaging(3)); }), Each(""));
}

TEST(Rendezvous, WaitsForALateRankZero) {
  for (const bool by_file : {true, false}) {
    const Ranks ranks(2, by_file ? Configure() : at_port(free_port()));
    EXPECT_THAT(ranks.run([](Backend& backend) {
      if (backend.first_rank() == 0) std::this_thread::sleep_for(std::chrono::milliseconds(300));
      backend.run(averaging(3));
    }),
                Each(""));
  }
}

TEST(Rendezvous, WaitsUntilRankZeroHasClosedThePreviousJob) {
  for (const bool by_file : {true, false}) {
    for (const bool first_fails : {true, false}) {
      const Ranks ranks(2, by_file ? Configure() : at_port(free_port()));
      const auto run_two_jobs = [&](int rank) {
        const auto first_job = [&](Backend& backend) {
          backend.run(averaging(3));
          if (rank == 1) return;
          if (first_fails) {
            EXPECT_THROW(backend.run(averaging(3)), RuntimeError);
          }
          std::this_thread::sleep_for(std::chrono::milliseconds(300));
        };
        EXPECT_EQ(ranks.run_one(rank, first_job), "");
        EXPECT_EQ(ranks.run_one(rank, [](Backend& backend) { backend.run(averaging(3)); }), "");
      };
      const std::jthread first_rank(run_two_jobs, 0), second_rank(run_two_jobs, 1);
    }
  }
}

TEST(Rendezvous, TriesTheNextPortsIfTheLauncherUsesTheFirst) {
  const RawListener launcher;
  const Ranks ranks(
      3, at_port(launcher.port(), [](int, JobSettings& settings) { settings.identity.port_taken = true; }));
  EXPECT_THAT(ranks.run([](Backend& backend) { backend.run(averaging(3)); }), Each(""));
}

TEST(Rendezvous, ReportsAPortInUse) {
  const RawListener other;
  const Ranks ranks(2, at_port(other.port()));
  EXPECT_THAT(ranks.run_one(0, rendezvous),
              AllOf(HasSubstr(fmt::format("port {} is in use", other.port())), HasSubstr("ss -ltnp")));
}

TEST(Rendezvous, ReportsTheAddressOfAMissingMaster) {
  const int port = free_port();
  const Ranks ranks(2, at_port(port, [](int, JobSettings& settings) { settings.start_timeout_s = 0.4; }));
  EXPECT_THAT(ranks.run_one(1, rendezvous),
              AllOf(HasSubstr("rank 1"), HasSubstr("rank 0"), HasSubstr("127.0.0.1"),
                    HasSubstr(fmt::format("port {}", port)), HasSubstr("refused")));
  const Ranks with_file(2, [](int, JobSettings& settings) { settings.start_timeout_s = 0.4; });
  EXPECT_THAT(with_file.run_one(1, rendezvous), AllOf(HasSubstr("rank 0"), HasSubstr("rendezvous")));
}

TEST(Rendezvous, ReportsMissingAndConnectedRanks) {
  const Ranks ranks(5, [](int, JobSettings& settings) { settings.start_timeout_s = 1; });
  const auto errors = ranks.run([](Backend& backend) {
    if (backend.first_rank() == 1 || backend.first_rank() == 3) return;
    backend.rendezvous({});
  });
  for (const int rank : {0, 2, 4}) {
    EXPECT_THAT(errors[static_cast<std::size_t>(rank)],
                AllOf(HasSubstr("for ranks 1 and 3 of 5"), HasSubstr("connected: rank 2 (host "),
                      HasSubstr(", rank 4 (host "), HasSubstr("127.0.0.1")));
  }
}

// A stale file may name a closed port, an unrelated server or another job.
TEST(Rendezvous, IgnoresAStaleFile) {
  const RawListener stranger;
  for (const int port : {free_port(), stranger.port()}) {
    const Ranks ranks(2);
    write_rendezvous_file(ranks.settings(0).rendezvous, {"127.0.0.1", port});
    EXPECT_THAT(ranks.run([](Backend& backend) {
      if (backend.first_rank() == 0) std::this_thread::sleep_for(std::chrono::milliseconds(100));
      backend.run(averaging(3));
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
  std::jthread waiting([&] { error = earlier.run_one(0, [](Backend& backend) { backend.rendezvous({}); }); });
  while (!read_rendezvous_file(earlier.settings(0).rendezvous))
    std::this_thread::sleep_for(std::chrono::milliseconds(5));
  write_rendezvous_file(later.settings(0).rendezvous, *read_rendezvous_file(earlier.settings(0).rendezvous));
  EXPECT_THAT(later.run([](Backend& backend) {
    if (backend.first_rank() == 0) std::this_thread::sleep_for(std::chrono::milliseconds(200));
    backend.run(averaging(3));
  }),
              Each(""));
  EXPECT_EQ(earlier.run_one(1, rendezvous), "");
  waiting.join();
  EXPECT_EQ(error, "");
}

TEST(Rendezvous, IgnoresIncompleteFiles) {
  const TempDirectory directory;
  const std::string path = (directory.path() / "place").string();
  EXPECT_FALSE(read_rendezvous_file(path));
  write_rendezvous_file(path, {"::1", 4711});
  EXPECT_EQ(read_rendezvous_file(path)->address, "::1");
  EXPECT_EQ(read_rendezvous_file(path)->port, 4711);
  for (const char* malformed :
       {"", "tacit-rendezvous-1", "tacit-rendezvous-1\n", "tacit-rendezvous-1\n127.0.0.1",
        "tacit-rendezvous-1\n127.0.0.1 0\n", "tacit-rendezvous-1\n127.0.0.1 65536\n", "else\n1 2\n"}) {
    directory.write("place", malformed);
    EXPECT_FALSE(read_rendezvous_file(path)) << malformed;
  }
  directory.write("place", std::string(1 << 20, 'x'));
  EXPECT_FALSE(read_rendezvous_file(path));
}

TEST(Rendezvous, RemovesItsFile) {
  const Ranks ranks(2);
  EXPECT_THAT(ranks.run(rendezvous), Each(""));
  EXPECT_TRUE(std::filesystem::is_empty(ranks.directory().path()));
}

TEST(Rendezvous, RejectsADifferentSecretAndReportsItOnAllRanks) {
  const Ranks ranks(
      3, at_port(free_port(), [](int rank, JobSettings& settings) {
        settings.start_timeout_s = 1;
        settings.environment = environment_with({{"TACIT_SECRET", rank == 2 ? other_secret : some_secret}});
      }));
  const auto errors = ranks.run(rendezvous);
  EXPECT_THAT(errors[2],
              AllOf(HasSubstr("rank 2"), HasSubstr("different secret"), HasSubstr("TACIT_SECRET")));
  for (const int rank : {0, 1}) {
    EXPECT_THAT(
        errors[static_cast<std::size_t>(rank)],
        AllOf(HasSubstr("for rank 2 of 3"), HasSubstr("different secret"), HasSubstr("claiming rank 2")));
  }
}

TEST(Rendezvous, RejectsARankOfADifferentJob) {
  const Ranks ranks(2, at_port(free_port(), [](int rank, JobSettings& settings) {
                      settings.start_timeout_s = 1;
                      settings.identity.job = rank == 1 ? "mine" : "yours";
                    }));
  const auto errors = ranks.run(rendezvous);
  EXPECT_THAT(errors[1], HasSubstr("different job"));
  EXPECT_THAT(errors[0], AllOf(HasSubstr("for rank 1 of 2"), HasSubstr("different job")));
}

TEST(Rendezvous, ReportsADuplicateRank) {
  const Ranks ranks(4, [](int rank, JobSettings& settings) {
    if (rank == 3) settings.identity.rank = 1;
  });
  const auto errors = ranks.run(rendezvous);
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
        errors[0] = ranks.run_one(0, [](Backend& backend) {
          backend.run(averaging(3));
          std::this_thread::sleep_for(std::chrono::milliseconds(500));
          backend.run(averaging(3));
        });
      });
      errors[1] = ranks.run_one(1, [&](Backend& backend) {
        backend.run(averaging(3));
        late = ranks.run_one(1, rendezvous);
        backend.run(averaging(3));
      });
    });
  }
  EXPECT_THAT(errors, Each(""));
  EXPECT_THAT(late, HasSubstr("two processes claim rank 1"));
}

// These ranks are threads, so they share a process ID, as ranks in containers often do.
TEST(Rendezvous, DoesNotMistakeADuplicateRankWithTheSamePidForAReconnection) {
  const Ranks ranks(2, [](int, JobSettings& settings) {
    settings.min_ranks = 1;
    settings.environment =
        environment_with({{"TACIT_LAUNCH", "1"}});  // connect as a founding rank instead of joining
  });
  std::string duplicate;
  const auto errors = ranks.run([&](Backend& backend) {
    backend.rendezvous({});
    backend.set_elastic(true);
    backend.broadcast("");
    if (backend.first_rank() == 1) duplicate = ranks.run_one(1, rendezvous);
    backend.run(averaging(3));
  });
  EXPECT_THAT(errors, Each(""));
  EXPECT_THAT(duplicate, HasSubstr("two processes claim rank 1"));
}

TEST(Rendezvous, ReportsAJobSizeMismatch) {
  const Ranks ranks(3, [](int rank, JobSettings& settings) {
    if (rank == 2) settings.identity.size = 4;
  });
  EXPECT_THAT(ranks.run(rendezvous),
              Each(AllOf(HasSubstr("rank 0 expects 3 processes"), HasSubstr("4 are expected by rank 2"))));
}

TEST(Rendezvous, RequiresASecretOnExternalInterfaces) {
  const auto all = list_interfaces();
  const auto outer = std::ranges::find_if(all, [](const Interface& interface) {
    return !interface.loopback && interface.address.find(':') == std::string::npos;
  });
  if (outer == all.end()) GTEST_SKIP() << "this machine has only a loopback interface";
  const auto with = [&](const Environment& environment) {
    return Ranks(2, [&, environment](int, JobSettings& settings) {
      settings.interface = "=" + outer->name;
      settings.environment = environment;
    });
  };
  EXPECT_THAT(
      with(environment_with({})).run_one(0, rendezvous),
      AllOf(HasSubstr(outer->address), HasSubstr("no secret is set"), HasSubstr("openssl rand -hex 32"),
            HasSubstr("chmod 600"), HasSubstr("tacit launch"), HasSubstr("torchrun")));
  const Ranks safe = with(environment_with({{"TACIT_SECRET", some_secret}}));
  EXPECT_THAT(safe.run([&](Backend& backend) {
    backend.rendezvous({});
    EXPECT_THAT(format_members(backend.processes()), HasSubstr(outer->name));
    backend.run(averaging(3));
  }),
              Each(""));
}

TEST(Rendezvous, ReportsAnUnknownInterface) {
  const Ranks ranks(2, [](int, JobSettings& settings) {
    settings.environment = environment_with({{"TACIT_SOCKET_IFNAME", "nosuch7"}});
  });
  EXPECT_THAT(ranks.run_one(0, rendezvous), AllOf(HasSubstr("nosuch7"), HasSubstr("lo")));
}

}  // namespace
}  // namespace tacit::tcp::test::rendezvous_test
