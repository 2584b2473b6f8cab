// Tests signal handling and that the launcher leaves no process running.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <csignal>

#include "process.h"

namespace tacit::launch_end_test {
namespace {

using testing::HasSubstr;

// A rank with one child in its process group and one outside it. All ignore SIGTERM, SIGINT and SIGHUP.
const std::string ignores_signals =
    "trap '' TERM INT HUP; echo pid $$; sleep 300 & echo pid $!; "
    "setsid sh -c 'echo pid $$; sleep 300' & wait; wait";

// Prints a line for each signal, and ends on request.
const std::string reports_signals =
    "trap 'echo signaled' INT TERM HUP QUIT; echo pid $$; " + await_go + "; echo over";

void expect_one_signal_each(LauncherProcess& job, int number) {
  EXPECT_TRUE(becomes_true([&] { return job.lines_after("signaled").size() == 2; }));
  job.go();
  EXPECT_EQ(job.code(), 128 + number) << job.err();
  EXPECT_EQ(job.lines_after("signaled").size(), 2U);
  EXPECT_EQ(job.lines_after("over").size(), 2U);
  EXPECT_THAT(job.err(), HasSubstr("asked all ranks to stop"));
}

TEST(LaunchShutdown, CleansUpWhenRankFails) {
  LauncherProcess job(ranks(3, {"--grace", "0.2"}),
                      "test $RANK = 2 && { " + await_go + "; exit 5; }; " + ignores_signals);
  const auto pids = job.pids(6);
  ASSERT_EQ(pids.size(), 6U);
  job.go();
  EXPECT_EQ(job.code(), 5) << job.err();
  for (const pid_t pid : pids) EXPECT_FALSE(alive(pid));
}

TEST(LaunchShutdown, CleansUpWhenRankIsKilled) {
  LauncherProcess job(ranks(2, {"--grace", "0.2"}), ignores_signals);
  const auto pids = job.pids(6);
  ASSERT_EQ(pids.size(), 6U);
  kill(pids[0], SIGKILL);
  EXPECT_EQ(job.code(), 137) << job.err();
  EXPECT_THAT(job.err(), HasSubstr("pid " + std::to_string(pids[0]) + ") was killed by signal 9 (Killed)"));
  for (const pid_t pid : pids) EXPECT_FALSE(alive(pid));
}

TEST(LaunchShutdown, LetsTheChildrenOfSuccessfulRanksFinish) {
  LauncherProcess job(ranks(1), "(" + await_go + "; echo uploaded) &");
  EXPECT_EQ(job.code(), 0) << job.err();
  job.go();
  EXPECT_TRUE(job.has_written("uploaded"));
}

TEST(LaunchShutdown, KillsRanksWhenLauncherIsKilled) {
  LauncherProcess job(ranks(2), "trap '' TERM INT HUP; echo pid $$; exec sleep 300");
  const auto pids = job.pids(2);
  ASSERT_EQ(pids.size(), 2U);
  job.signal(SIGKILL);
  EXPECT_EQ(job.code(), 137);
  for (const pid_t pid : pids) EXPECT_TRUE(becomes_true([pid] { return !alive(pid); })) << pid;
}

TEST(LaunchShutdown, ForwardsEachSignalOnce) {
  for (const int number : {SIGINT, SIGTERM, SIGHUP, SIGQUIT}) {
    LauncherProcess job(ranks(2), reports_signals);
    ASSERT_EQ(job.pids(2).size(), 2U);
    job.signal(number);
    expect_one_signal_each(job, number);
  }
}

TEST(LaunchShutdown, ForwardsUserSignalsWithoutStopping) {
  LauncherProcess job(
      ranks(2),
      "trap 'echo one' USR1; trap 'echo two; exit 0' USR2; echo pid $$; while :; do sleep 0.1; done");
  ASSERT_EQ(job.pids(2).size(), 2U);
  job.signal(SIGUSR1);
  EXPECT_TRUE(becomes_true([&] { return job.lines_after("one").size() == 2; }));
  job.signal(SIGUSR2);
  EXPECT_EQ(job.code(), 0) << job.err();
  EXPECT_EQ(job.lines_after("two").size(), 2U);
}

// The signal arrives together with the failure of the rank.
TEST(LaunchShutdown, LosesNoSignalBetweenRestarts) {
  for (int attempt = 0; attempt < 10; ++attempt) {
    LauncherProcess job(ranks(1, {"--max-restarts", "1000000"}), "sleep 300 & kill -TERM $PPID; exit 1");
    EXPECT_NE(job.code(), 0);
    EXPECT_THAT(job.err(), testing::Not(HasSubstr("restarting")));
  }
}

TEST(LaunchShutdown, KillsOnSecondInterrupt) {
  LauncherProcess job(ranks(2), ignores_signals);
  const auto pids = job.pids(6);
  ASSERT_EQ(pids.size(), 6U);
  job.signal(SIGINT);
  ASSERT_TRUE(job.has_written("signal again to kill them"));
  for (const pid_t pid : pids) EXPECT_TRUE(alive(pid));
  job.signal(SIGINT);
  EXPECT_EQ(job.code(), 130);
  for (const pid_t pid : pids) EXPECT_FALSE(alive(pid));
}

TEST(LaunchShutdown, KillsAfterStopTimeout) {
  LauncherProcess job(ranks(2, {"--stop-timeout", "0.3"}), ignores_signals);
  const auto pids = job.pids(6);
  ASSERT_EQ(pids.size(), 6U);
  job.signal(SIGTERM);
  EXPECT_EQ(job.code(), 143);
  for (const pid_t pid : pids) EXPECT_FALSE(alive(pid));
}

TEST(LaunchShutdown, ForwardsOneInterruptPerCtrlC) {
  LauncherProcess job(ranks(2), reports_signals, {}, LauncherProcess::Output::terminal);
  ASSERT_EQ(job.pids(2).size(), 2U);
  job.type('\x03');
  expect_one_signal_each(job, SIGINT);
}

TEST(LaunchShutdown, SuspendsAndResumesRanks) {
  LauncherProcess job(ranks(2), "(" + await_go + ") & echo pid $$; wait; echo over");
  const auto pids = job.pids(2);
  ASSERT_EQ(pids.size(), 2U);
  job.signal(SIGTSTP);
  for (const pid_t pid : pids) EXPECT_TRUE(becomes_true([pid] { return state_of(pid) == 'T'; }));
  EXPECT_TRUE(becomes_true([&] { return state_of(job.pid()) == 'T'; }));
  job.go();
  job.signal(SIGCONT);
  EXPECT_EQ(job.code(), 0) << job.err();
  EXPECT_EQ(job.lines_after("over").size(), 2U);
}

TEST(LaunchShutdown, LosesNoOutputToASlowReader) {
  LauncherProcess job(ranks(2, {"--tee", "1"}), "head -c 1000000 /dev/zero | tr '\\0' '\\n'", {},
                      LauncherProcess::Output::unread_pipe);
  const std::string text = job.read_all();
  EXPECT_EQ(job.code(), 0) << job.err();
  EXPECT_EQ(text.size(), 2 * 1000000 * std::string("[0] \n").size());
}

TEST(LaunchShutdown, StopsWhenOutputPipeCloses) {
  LauncherProcess job(ranks(2, {"--tee", "1"}), "while :; do echo x; done", {},
                      LauncherProcess::Output::closed_pipe);
  EXPECT_EQ(job.code(), 128 + SIGPIPE);
  EXPECT_THAT(job.err(), HasSubstr("cannot write to standard output: Broken pipe"));
}

}  // namespace
}  // namespace tacit::launch_end_test
