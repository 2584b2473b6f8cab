// Tests signal handling and that the launcher leaves no process running.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <csignal>
#include <thread>

#include "process.h"

namespace tacit::launch_end_test {
namespace {

using testing::HasSubstr;

// A rank with one child in its process group and one outside it. All ignore SIGTERM, SIGINT and SIGHUP.
const std::string ignores_signals =
    "trap '' TERM INT HUP; echo pid $$; sleep 300 & echo pid $!; "
    "setsid sh -c 'echo pid $$; sleep 300' & wait; wait";

void expect_all_gone(const std::vector<pid_t>& pids) {
  for (const pid_t pid : pids) EXPECT_TRUE(becomes_true([pid] { return !alive(pid); })) << pid;
}

std::vector<pid_t> children_of(pid_t parent) {
  std::vector<pid_t> children;
  for (const auto& entry : std::filesystem::directory_iterator("/proc")) {
    const std::string name = entry.path().filename();
    if (name.find_first_not_of("0123456789") != std::string::npos) continue;
    const std::string text = TempDirectory::read(entry.path() / "stat");
    if (text.empty()) continue;
    if (std::stoi(text.substr(text.rfind(')') + 4)) == parent) children.push_back(std::stoi(name));
  }
  return children;
}

TEST(LaunchShutdown, CleansUpWhenRankFails) {
  LauncherProcess job({"-n", "3", "--grace", "0.2"},
                      "test $RANK = 2 && { sleep 1; exit 5; }; " + ignores_signals);
  const auto pids = job.pids(6);
  ASSERT_EQ(pids.size(), 6U);
  EXPECT_EQ(job.code(), 5) << job.err();
  for (const pid_t pid : pids) EXPECT_FALSE(alive(pid));
}

TEST(LaunchShutdown, CleansUpWhenRankIsKilled) {
  LauncherProcess job({"-n", "2", "--grace", "0.2"}, ignores_signals);
  const auto pids = job.pids(6);
  ASSERT_EQ(pids.size(), 6U);
  kill(pids[0], SIGKILL);
  EXPECT_EQ(job.code(), 137) << job.err();
  EXPECT_THAT(job.err(), HasSubstr("pid " + std::to_string(pids[0]) + ") was killed by signal 9 (Killed)"));
  for (const pid_t pid : pids) EXPECT_FALSE(alive(pid));
}

TEST(LaunchShutdown, CleansUpAfterSuccess) {
  LauncherProcess job({"-n", "2"}, "sleep 300 & echo pid $!; setsid sleep 300 & echo pid $!");
  EXPECT_EQ(job.code(), 0) << job.err();
  const auto pids = job.pids(4);
  ASSERT_EQ(pids.size(), 4U);
  for (const pid_t pid : pids) EXPECT_FALSE(alive(pid));
}

TEST(LaunchShutdown, CleansUpWhenLauncherIsKilled) {
  LauncherProcess job({"-n", "2"}, ignores_signals);
  const auto pids = job.pids(6);
  ASSERT_EQ(pids.size(), 6U);
  job.signal(SIGKILL);
  EXPECT_EQ(job.code(), 137);
  expect_all_gone(pids);
}

TEST(LaunchShutdown, CleansUpWhenAgentIsKilled) {
  LauncherProcess job({"-n", "2", "--grace", "0.2"}, ignores_signals);
  const auto pids = job.pids(6);
  ASSERT_EQ(pids.size(), 6U);
  const auto agents = children_of(job.pid());
  ASSERT_EQ(agents.size(), 1U);
  kill(agents[0], SIGKILL);
  EXPECT_EQ(job.code(), 255);
  EXPECT_THAT(job.err(), HasSubstr("the connection to host localhost was lost"));
  for (const pid_t pid : pids) EXPECT_FALSE(alive(pid));
}

TEST(LaunchShutdown, ForwardsEachSignalOnce) {
  for (const int number : {SIGINT, SIGTERM, SIGHUP}) {
    LauncherProcess job(
        {"-n", "2"},
        "trap 'echo signaled' INT TERM HUP; echo pid $$; sleep 1.5 & wait; wait; wait; echo over");
    ASSERT_EQ(job.pids(2).size(), 2U);
    job.signal(number);
    EXPECT_EQ(job.code(), 128 + number) << job.err();
    EXPECT_EQ(job.lines_after("signaled").size(), 2U) << job.out();
    EXPECT_THAT(job.err(), HasSubstr("asked all ranks to stop"));
  }
}

TEST(LaunchShutdown, ForwardsUserSignalsWithoutStopping) {
  LauncherProcess job(
      {"-n", "2"},
      "trap 'echo one' USR1; trap 'echo two; exit 0' USR2; echo pid $$; while :; do sleep 0.1; done");
  ASSERT_EQ(job.pids(2).size(), 2U);
  job.signal(SIGUSR1);
  EXPECT_TRUE(becomes_true([&] { return job.lines_after("one").size() == 2; }));
  job.signal(SIGUSR2);
  EXPECT_EQ(job.code(), 0) << job.err();
  EXPECT_EQ(job.lines_after("two").size(), 2U);
}

TEST(LaunchShutdown, KillsOnSecondInterrupt) {
  LauncherProcess job({"-n", "2"}, ignores_signals);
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
  LauncherProcess job({"-n", "2", "--stop-timeout", "0.3"}, ignores_signals);
  const auto pids = job.pids(6);
  ASSERT_EQ(pids.size(), 6U);
  job.signal(SIGTERM);
  EXPECT_EQ(job.code(), 143);
  for (const pid_t pid : pids) EXPECT_FALSE(alive(pid));
}

TEST(LaunchShutdown, ForwardsOneInterruptPerCtrlC) {
  LauncherProcess job({"-n", "2"},
                      "trap 'echo signaled' INT; echo pid $$; sleep 1.5 & wait; wait; wait; echo over", {},
                      LauncherProcess::Output::terminal);
  ASSERT_EQ(job.pids(2).size(), 2U);
  job.type('\x03');
  EXPECT_EQ(job.code(), 130) << job.err();
  EXPECT_EQ(job.lines_after("signaled").size(), 2U);
  EXPECT_EQ(job.lines_after("over").size(), 2U);
}

TEST(LaunchShutdown, SuspendsAndResumesRanks) {
  LauncherProcess job({"-n", "2", "--lost-timeout", "2"}, "sleep 3 & echo pid $$; wait; echo over");
  const auto pids = job.pids(2);
  ASSERT_EQ(pids.size(), 2U);
  job.signal(SIGTSTP);
  for (const pid_t pid : pids) EXPECT_TRUE(becomes_true([pid] { return state_of(pid) == 'T'; }));
  EXPECT_TRUE(becomes_true([&] { return state_of(job.pid()) == 'T'; }));
  std::this_thread::sleep_for(std::chrono::milliseconds(3000));
  job.signal(SIGCONT);
  EXPECT_EQ(job.code(), 0) << job.err();
  EXPECT_EQ(job.lines_after("over").size(), 2U);
}

TEST(LaunchShutdown, AgentKillsRanksAfterHeartbeatTimeout) {
  LauncherProcess job({"-n", "2", "--lost-timeout", "1"}, ignores_signals);
  const auto pids = job.pids(6);
  ASSERT_EQ(pids.size(), 6U);
  job.signal(SIGSTOP);
  expect_all_gone(pids);
  job.signal(SIGCONT);
  EXPECT_EQ(job.code(), 255);
}

TEST(LaunchShutdown, BlockedOutputDoesNotCauseTimeout) {
  LauncherProcess job({"-n", "2", "--lost-timeout", "2", "--verbose"},
                      "head -c 3000000 /dev/zero | tr '\\0' '\\n'", {}, LauncherProcess::Output::unread_pipe);
  std::this_thread::sleep_for(std::chrono::milliseconds(3000));
  const std::string text = job.read_all();
  EXPECT_EQ(job.code(), 0) << job.err();
  EXPECT_EQ(text.size(), 2 * 3000000 * std::string("[0] \n").size());
}

TEST(LaunchShutdown, StopsWhenOutputPipeCloses) {
  LauncherProcess job({"-n", "2"}, "while :; do echo x; done", {}, LauncherProcess::Output::closed_pipe);
  EXPECT_EQ(job.code(), 128 + SIGPIPE);
  EXPECT_THAT(job.err(), HasSubstr("cannot write to standard output: Broken pipe"));
}

}  // namespace
}  // namespace tacit::launch_end_test
