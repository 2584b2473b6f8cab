#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include <csignal>

#include "base/text.h"
#include "launcher/launch.h"
#include "launcher/output.h"
#include "process.h"

namespace tacit::launch::launch_parts_test {
namespace {

using testing::ElementsAre;

std::string prefixed(const std::vector<std::string>& pieces) {
  LinePrefixer stream("[3] ");
  std::string lines;
  for (const std::string& piece : pieces) lines += stream.put(piece);
  return lines + stream.end();
}

TEST(LinePrefixer, AssemblesLinesFromChunks) {
  EXPECT_EQ(prefixed({"one\ntw", "", "o\n\nth", "ree"}), "[3] one\n[3] two\n[3] \n[3] three\n");
  EXPECT_EQ(prefixed({}), "");
  EXPECT_EQ(prefixed({"\n"}), "[3] \n");
}

TEST(LinePrefixer, TreatsCarriageReturnAsLineEnd) {
  EXPECT_EQ(prefixed({"a\r", "\nb\r\n", "\r\n", "c\n"}), "[3] a\n[3] b\n[3] \n[3] c\n");
  EXPECT_EQ(prefixed({"\r 10%", "\r 20%", "\n"}), "[3]  10%\n[3]  20%\n");
}

TEST(LinePrefixer, SplitsOnlyOverlongLines) {
  const std::string longest(LinePrefixer::max_length, 'x');
  EXPECT_EQ(prefixed({longest, "\n"}), "[3] " + longest + "\n");
  EXPECT_EQ(prefixed({longest, "yz\n"}), "[3] " + longest + "\n[3] yz\n");
  EXPECT_EQ(prefixed({longest + longest + "y"}), "[3] " + longest + "\n[3] " + longest + "\n[3] y\n");
}

TEST(LinePrefixer, PassesThroughWithoutPrefix) {
  LinePrefixer stream("");
  EXPECT_EQ(stream.put("a\rb") + stream.end(), "a\rb");
}

TEST(RootCause, IsFirstFailureRatherThanLaterKill) {
  LauncherProcess job(ranks(2, {"--grace", "20"}), "test $RANK = 1 && exit 3; sleep 2; kill -9 $$");
  EXPECT_EQ(job.code(), 3);
  EXPECT_THAT(job.err(), testing::StartsWith("tacit: rank 1 "));
}

TEST(ExitStatus, DescribesExitCodeOrSignal) {
  EXPECT_EQ(describe(W_EXITCODE(3, 0)), "exited with code 3");
  EXPECT_EQ(exit_code(W_EXITCODE(3, 0)), 3);
  EXPECT_EQ(describe(W_EXITCODE(0, SIGKILL)), "was killed by signal 9 (Killed)");
  EXPECT_EQ(exit_code(W_EXITCODE(0, SIGKILL)), 137);
}

TEST(Spawn, KeepsNoSocketOpenInTheChild) {
  int ends[2];
  ASSERT_EQ(socketpair(AF_UNIX, SOCK_STREAM, 0, ends), 0);
  const Child child = spawn({"/bin/sleep", "600"}, {}, /*uses_pipes=*/true);
  ASSERT_EQ(child.error, 0);
  close(ends[0]);
  char byte = 0;
  EXPECT_EQ(recv(ends[1], &byte, 1, MSG_DONTWAIT), 0) << "the connection has not ended";
  close(ends[1]);
  kill(child.pid, SIGKILL);
  waitpid(child.pid, nullptr, 0);
}

TEST(Environment, OfANativeProgramLacksTheVariablesOfOtherLaunchers) {
  const std::vector<const char*> inherited = {
      "HOME=/root", "SLURM_PROCID=0",    "SLURM_JOB_ID=5", "PMI_RANK=1", "OMPI_COMM_WORLD_RANK=1",
      "RANK=7",     "TACIT_GATEWAY=old", nullptr};
  EXPECT_THAT(build_environment(inherited.data(), {{"RANK", "0"}}, /*is_script=*/false),
              ElementsAre("HOME=/root", "SLURM_JOB_ID=5", "RANK=0"));
}

TEST(ShellQuote, QuotesOnlyIfNecessary) {
  EXPECT_EQ(shell_quote("/usr/bin/tacit-1.0"), "/usr/bin/tacit-1.0");
  EXPECT_EQ(shell_quote("it's"), "'it'\\''s'");
  EXPECT_EQ(shell_quote(""), "''");
}

}  // namespace
}  // namespace tacit::launch::launch_parts_test
