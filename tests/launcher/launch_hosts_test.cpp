// Tests remote hosts through a fake ssh.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <csignal>
#include <thread>

#include "paths.h"
#include "process.h"

namespace tacit::launch_hosts_test {
namespace {

using testing::AllOf;
using testing::HasSubstr;
using testing::Not;
using testing::UnorderedElementsAre;

// Imitates ssh: the command runs in its own session with a clean environment, and a dropped connection only
// closes its input. The two cat processes are the connection.
constexpr const char* connection = R"(#!/bin/sh
echo "$1 $2" >> trace
relay() { sh -c 'echo $$ >> relays; echo $$ > $0; exec cat' $1; }
rm -f in.$1
relay in.$1 | {
  env -i PATH="$PATH" HERE=$1 setsid -w sh -c "$2"
  echo $? > code.$1
  until test -s in.$1; do sleep 0.01; done
  kill $(cat in.$1)
} | relay out.$1
exit $(cat code.$1)
)";

// A fake ssh program in its own directory.
class FakeSsh {
 public:
  explicit FakeSsh(std::string script = connection) {
    script.insert(script.find('\n') + 1, "cd " + directory_.path().string() + "\n");
    path_ = directory_.write("connect", script);
    std::filesystem::permissions(path_, std::filesystem::perms::owner_all);
  }

  [[nodiscard]] LauncherProcess::Environment environment() const { return {{"TACIT_SSH", path_}}; }
  [[nodiscard]] std::string trace() const { return TempDirectory::read(directory_.path() / "trace"); }
  void send_to_relays(int number) const {
    std::ifstream file(directory_.path() / "relays");
    for (pid_t pid = 0; file >> pid;) kill(pid, number);
  }

 private:
  TempDirectory directory_;
  std::string path_;
};

const std::string ignores_signals =
    "trap '' TERM INT HUP; echo pid $$; sleep 300 & echo pid $!; "
    "setsid sh -c 'echo pid $$; sleep 300' & wait; wait";

TEST(LaunchHosts, PlacesRanksOnHosts) {
  const FakeSsh ssh;
  LauncherProcess job({"-H", "ann@a:2,b:1"},
                      "echo at $HERE $RANK $LOCAL_RANK/$LOCAL_WORLD_SIZE $GROUP_RANK $MASTER_ADDR",
                      ssh.environment());
  EXPECT_EQ(job.code(), 0) << job.err();
  EXPECT_THAT(job.lines_after("at "),
              UnorderedElementsAre("ann@a 0 0/2 0 a", "ann@a 1 1/2 0 a", "b 2 0/1 1 a"));
  EXPECT_THAT(ssh.trace(), HasSubstr("b exec " + test::tacit_program() + " launch --agent\n"));
}

TEST(LaunchHosts, ReadsHostfile) {
  const FakeSsh ssh;
  const TempDirectory directory;
  const std::string file = directory.write("hosts", "a slots=2\nb:2 # not needed\n");
  LauncherProcess job({"--hostfile", file, "-n", "2"}, "echo at $HERE $MASTER_ADDR", ssh.environment());
  EXPECT_EQ(job.code(), 0) << job.err();
  EXPECT_THAT(job.lines_after("at "), UnorderedElementsAre("a 127.0.0.1", "a 127.0.0.1"));
}

TEST(LaunchHosts, ChoosesReachableMasterAddress) {
  const FakeSsh ssh;
  LauncherProcess job({"-H", "localhost,127.0.0.2", "--network-interface", "lo"},
                      "echo at ${HERE-here} $MASTER_ADDR", ssh.environment());
  EXPECT_EQ(job.code(), 0) << job.err();
  EXPECT_THAT(job.lines_after("at "), UnorderedElementsAre("here 127.0.0.1", "127.0.0.2 127.0.0.1"));
}

TEST(LaunchHosts, ForwardsOnlySelectedVariables) {
  const FakeSsh ssh;
  auto environment = ssh.environment();
  environment.insert({{"TACIT_COLOR", "blue\n'green'"}, {"TASTE", "sweet"}, {"SMELL", "none"}});
  LauncherProcess job({"-H", "a", "-x", "TASTE", "-x", "SOUND=loud bang"},
                      "echo got \"$TACIT_COLOR\" $TASTE $SOUND ${SMELL-nothing} ${TACIT_SSH-nothing} $PWD",
                      environment);
  EXPECT_EQ(job.code(), 0) << job.err();
  EXPECT_THAT(job.out(), HasSubstr("got blue\n'green' sweet loud bang nothing nothing /"));
}

TEST(LaunchHosts, KeepsSecretOffCommandLines) {
  const FakeSsh ssh;
  LauncherProcess job({"-H", "a,b"}, "tr '\\0' ' ' < /proc/$PPID/cmdline; echo; echo secret $TACIT_SECRET",
                      ssh.environment());
  EXPECT_EQ(job.code(), 0) << job.err();
  const auto secrets = job.lines_after("secret ");
  ASSERT_EQ(secrets.size(), 2U);
  EXPECT_EQ(secrets[0].size(), 64U);
  EXPECT_EQ(secrets[0], secrets[1]);
  EXPECT_EQ(job.lines_after(secrets[0]).size(), 2U);
  EXPECT_THAT(ssh.trace(), Not(HasSubstr(secrets[0])));
}

TEST(LaunchHosts, StopsAllRanksWhenRemoteRankFails) {
  const FakeSsh ssh;
  LauncherProcess job({"-H", "a:2,b:2", "--grace", "0.2"},
                      "test $RANK = 2 && { sleep 1; kill -9 $$; }; " + ignores_signals, ssh.environment());
  const auto pids = job.pids(9);
  ASSERT_EQ(pids.size(), 9U);
  EXPECT_EQ(job.code(), 137);
  EXPECT_THAT(job.err(), AllOf(HasSubstr("rank 2 (host b, pid "),
                               HasSubstr("was killed by signal 9 (Killed); 3 other ranks")));
  for (const pid_t pid : pids) EXPECT_FALSE(alive(pid));
}

// A secondary failure may be reported long before the failure that caused it.
TEST(LaunchHosts, WaitsForAllHostsBeforeReportingRootCause) {
  const FakeSsh ssh;
  const TempDirectory directory;
  const std::string begin =
      "echo pid $$; until test -e " + (directory.path() / "now").string() + "; do sleep 0.02; done; ";
  LauncherProcess job({"-H", "localhost:1,b:1"}, begin + "test $RANK = 1 && kill -9 $$; sleep 0.1; exit 2",
                      ssh.environment());
  ASSERT_EQ(job.pids(2).size(), 2U);
  ssh.send_to_relays(SIGSTOP);
  (void)directory.write("now", "");
  std::this_thread::sleep_for(std::chrono::seconds(1));
  ssh.send_to_relays(SIGCONT);
  EXPECT_EQ(job.code(), 137);
  EXPECT_THAT(job.err(), HasSubstr("rank 1 (host b, pid "));
}

TEST(LaunchHosts, ForwardsSignalOnce) {
  const FakeSsh ssh;
  LauncherProcess job({"-H", "a:1,localhost:1"},
                      "trap 'echo signaled' INT; echo pid $$; sleep 1 & wait; wait; wait; echo over",
                      ssh.environment());
  ASSERT_EQ(job.pids(2).size(), 2U);
  job.signal(SIGINT);
  EXPECT_EQ(job.code(), 130) << job.err();
  EXPECT_EQ(job.lines_after("signaled").size(), 2U);
  EXPECT_EQ(job.lines_after("over").size(), 2U);
}

TEST(LaunchHosts, KillsRanksWhenConnectionDrops) {
  const FakeSsh ssh;
  LauncherProcess job({"-H", "a:2", "--grace", "0.2"}, ignores_signals, ssh.environment());
  const auto pids = job.pids(6);
  ASSERT_EQ(pids.size(), 6U);
  ssh.send_to_relays(SIGKILL);
  EXPECT_EQ(job.code(), 255);
  EXPECT_THAT(job.err(), HasSubstr("the connection to host a was lost"));
  for (const pid_t pid : pids) EXPECT_TRUE(becomes_true([pid] { return !alive(pid); }));
}

TEST(LaunchHosts, KillsRanksWhenLauncherIsKilled) {
  const FakeSsh ssh;
  LauncherProcess job({"-H", "a:1,b:1"}, ignores_signals, ssh.environment());
  const auto pids = job.pids(6);
  ASSERT_EQ(pids.size(), 6U);
  job.signal(SIGKILL);
  EXPECT_EQ(job.code(), 137);
  for (const pid_t pid : pids) EXPECT_TRUE(becomes_true([pid] { return !alive(pid); }));
}

TEST(LaunchHosts, DropsHostAfterHeartbeatTimeout) {
  const FakeSsh ssh;
  LauncherProcess job({"-H", "a,localhost", "--lost-timeout", "1", "--grace", "0.2"}, ignores_signals,
                      ssh.environment());
  const auto pids = job.pids(6);
  ASSERT_EQ(pids.size(), 6U);
  ssh.send_to_relays(SIGSTOP);
  EXPECT_EQ(job.code(), 255);
  EXPECT_THAT(job.err(), AllOf(HasSubstr("no heartbeat from host a for 1 s"), HasSubstr("1 other rank has")));
  for (const pid_t pid : pids) EXPECT_TRUE(becomes_true([pid] { return !alive(pid); }));
}

TEST(LaunchHosts, ToleratesLoginBanner) {
  const FakeSsh ssh("#!/bin/sh\necho Welcome to $1, tacit-agent; echo Be careful. >&2; exec sh -c \"$2\"\n");
  LauncherProcess job({"-H", "a:2"}, "echo $RANK", ssh.environment());
  EXPECT_EQ(job.code(), 0) << job.err();
  EXPECT_EQ(job.out().size(), 2 * std::string("[0] 0\n").size());
  EXPECT_EQ(job.err(), "tacit launch: host a: Be careful.\n");
}

TEST(LaunchHosts, ReportsUnreachableHost) {
  const FakeSsh ssh("#!/bin/sh\ntest $1 = a && exec sh -c \"$2\"\necho Permission denied. >&2; exit 255\n");
  LauncherProcess job({"-H", "a,b"}, "echo started", ssh.environment());
  EXPECT_EQ(job.code(), 2);
  EXPECT_THAT(job.err(),
              AllOf(HasSubstr("tacit: launch: host b: "), HasSubstr("failed to connect (code 255)"),
                    HasSubstr("stderr: Permission denied.")));
  EXPECT_EQ(job.out(), "");
}

TEST(LaunchHosts, ReportsMissingRemoteExecutable) {
  const FakeSsh ssh;
  LauncherProcess job({"-H", "a", "--remote-tacit", "/opt/no/tacit"}, "echo started", ssh.environment());
  EXPECT_EQ(job.code(), 2);
  EXPECT_THAT(job.err(), AllOf(HasSubstr("host a: /opt/no/tacit is missing"), HasSubstr("--remote-tacit")));
}

TEST(LaunchHosts, ReportsVersionMismatch) {
  const FakeSsh ssh("#!/bin/sh\nprintf '\\ntacit-agent 0.0.1\\n'; sleep 100\n");
  LauncherProcess job({"-H", "a"}, "echo started", ssh.environment());
  EXPECT_EQ(job.code(), 2);
  EXPECT_THAT(job.err(), HasSubstr("host a has tacit 0.0.1, but this machine has"));
}

TEST(LaunchHosts, ReportsStartTimeout) {
  const FakeSsh ssh("#!/bin/sh\necho Connecting... >&2; sleep 300\n");
  LauncherProcess job({"-H", "a", "--start-timeout", "0.3"}, "echo started", ssh.environment());
  EXPECT_EQ(job.code(), 2);
  EXPECT_THAT(job.err(), AllOf(HasSubstr("host a has not started its processes within 0.3 s"),
                               HasSubstr("stderr: Connecting...")));
}

TEST(LaunchHosts, ReportsMissingSshProgram) {
  LauncherProcess job({"-H", "a", "--ssh", "/no/such/ssh"}, "echo started");
  EXPECT_EQ(job.code(), 2);
  EXPECT_THAT(job.err(), HasSubstr("cannot start '/no/such/ssh' to reach host a"));
}

TEST(LaunchHosts, InterruptAbortsConnecting) {
  const FakeSsh ssh("#!/bin/sh\nsleep 300\n");
  LauncherProcess job({"-H", "a,b", "--verbose"}, "echo started", ssh.environment());
  ASSERT_TRUE(job.has_written("host b"));
  job.signal(SIGINT);
  EXPECT_EQ(job.code(), 130);
}

TEST(LaunchHosts, RestartsAfterLostConnection) {
  const FakeSsh ssh;
  LauncherProcess job({"-H", "a", "--max-restarts", "1"}, "echo pid $$; test $TACIT_RESTART = 1 || sleep 300",
                      ssh.environment());
  ASSERT_EQ(job.pids(1).size(), 1U);
  ssh.send_to_relays(SIGKILL);
  EXPECT_EQ(job.code(), 0) << job.err();
  EXPECT_EQ(job.pids(2).size(), 2U);
}

}  // namespace
}  // namespace tacit::launch_hosts_test
