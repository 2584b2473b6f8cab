#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <sys/wait.h>

#include <csignal>

#include "base/text.h"
#include "launcher/agent.h"
#include "launcher/launch.h"
#include "launcher/output.h"
#include "process.h"

namespace tacit::launch::launch_parts_test {
namespace {

using testing::ElementsAre;
using testing::HasSubstr;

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

TEST(AgentMessages, DecodesChunksOfAnyLength) {
  const std::string out = encode_message({MessageKind::out, 7, 0, std::string_view("x\0y", 3)});
  const std::string ended = encode_message({MessageKind::exited, 8, -1});
  const std::string all = out + ended;
  for (std::size_t piece = 1; piece <= all.size(); ++piece) {
    std::string bytes;
    std::vector<std::string> got;
    for (std::size_t first = 0; first < all.size(); first += piece) {
      bytes += all.substr(first, piece);
      consume_messages(bytes, [&](const Message& message) { got.push_back(encode_message(message)); });
    }
    EXPECT_THAT(got, ElementsAre(out, ended)) << piece;
    EXPECT_EQ(bytes, "");
  }
}

TEST(AgentMessages, RoundTrip) {
  std::string bytes = encode_message({MessageKind::start_failed, 3, 127, "no 'x'\n"});
  consume_messages(bytes, [](const Message& message) {
    EXPECT_EQ(message.kind, MessageKind::start_failed);
    EXPECT_EQ(message.rank, 3);
    EXPECT_EQ(message.value, 127);
    EXPECT_EQ(message.text, "no 'x'\n");
  });
  EXPECT_EQ(bytes, "");
}

TEST(AgentMessages, RejectsGarbage) {
  std::string bytes = "Last login: yesterday";
  EXPECT_THAT(error_or_empty([&] { consume_messages(bytes, [](const Message&) {}); }),
              HasSubstr("malformed message"));
}

TEST(AgentGreeting, SkipsShellOutput) {
  std::string bytes;
  for (const char* piece : {"", "Welcome!\n", "\ntacit-agent ", "0.0"}) {
    bytes += piece;
    EXPECT_FALSE(consume_greeting(bytes, "a")) << piece;
  }
  bytes += ".1\n";
  EXPECT_THAT(error_or_empty([&] { consume_greeting(bytes, "a"); }),
              HasSubstr("host a has tacit 0.0.1, but this machine has"));
}

// For secondary failures, see LaunchHosts.WaitsForAllHostsBeforeReportingRootCause.
TEST(RootCause, IsFirstFailureRatherThanLaterKill) {
  LauncherProcess job({"-n", "2", "--grace", "20"}, "test $RANK = 1 && exit 3; sleep 2; kill -9 $$");
  EXPECT_EQ(job.code(), 3);
  EXPECT_THAT(job.err(), testing::StartsWith("tacit launch: rank 1 "));
}

TEST(ExitStatus, DescribesExitCodeOrSignal) {
  EXPECT_EQ(describe(W_EXITCODE(3, 0)), "exited with code 3");
  EXPECT_EQ(exit_code(W_EXITCODE(3, 0)), 3);
  EXPECT_EQ(describe(W_EXITCODE(0, SIGKILL)), "was killed by signal 9 (Killed)");
  EXPECT_EQ(exit_code(W_EXITCODE(0, SIGKILL)), 137);
}

Settings ssh_settings(const std::vector<std::string>& ssh, const std::string& path) {
  Settings settings;
  settings.ssh = ssh;
  settings.remote_path = path;
  return settings;
}

TEST(RemoteShell, RunsSshNoninteractively) {
  Settings settings = ssh_settings({"/usr/bin/ssh", "-v"}, "/opt/my tacit");
  settings.ssh_port = 2222;
  const auto command = agent_command({"ann@b", 2, false}, settings);
  EXPECT_EQ(command.front(), "/usr/bin/ssh");
  EXPECT_THAT(command,
              testing::IsSupersetOf({"-v", "BatchMode=yes", "ConnectTimeout=30", "-p", "2222", "ann@b"}));
  EXPECT_EQ(command.back(), "exec '/opt/my tacit' launch --agent");
  EXPECT_THAT(agent_command({"localhost", 2, true}, settings),
              ElementsAre("/proc/self/exe", "launch", "--agent"));
}

TEST(RemoteShell, PassesOnlyHostAndCommandToOtherShells) {
  EXPECT_THAT(agent_command({"b", 2, false}, ssh_settings({"./agent.sh"}, "/bin/tacit")),
              ElementsAre("./agent.sh", "b", "exec /bin/tacit launch --agent"));
}

TEST(RemoteShell, ExplainsConnectionFailures) {
  Settings settings = ssh_settings({"ssh"}, "/opt/tacit");
  settings.ssh_port = 22;
  EXPECT_THAT(describe_connection_failure({"b", 2, false}, settings, 127),
              HasSubstr("/opt/tacit is missing"));
  EXPECT_THAT(describe_connection_failure({"b", 2, false}, settings, 255), HasSubstr("`ssh -p 22 b true`"));
}

TEST(RemoteShell, QuotesShellArguments) {
  EXPECT_EQ(shell_quote("/usr/bin/tacit-1.0"), "/usr/bin/tacit-1.0");
  EXPECT_EQ(shell_quote("it's"), "'it'\\''s'");
  EXPECT_EQ(shell_quote(""), "''");
}

}  // namespace
}  // namespace tacit::launch::launch_parts_test
