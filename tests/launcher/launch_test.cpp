#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <csignal>
#include <set>
#include <sstream>
#include <thread>

#include "process.h"

namespace tacit::launch_test {
namespace {

using testing::Each;
using testing::HasSubstr;
using testing::Not;
using testing::UnorderedElementsAre;

std::vector<std::string> lines_of(const std::string& text) {
  std::istringstream stream(text);
  std::vector<std::string> lines;
  for (std::string line; std::getline(stream, line);) lines.push_back(line);
  return lines;
}

TEST(Launch, SetsRankVariables) {
  LauncherProcess job({"-n", "3"},
                      "echo $RANK/$WORLD_SIZE $LOCAL_RANK/$LOCAL_WORLD_SIZE $GROUP_RANK $MASTER_ADDR");
  EXPECT_EQ(job.code(), 0) << job.err();
  EXPECT_THAT(lines_of(job.out()), UnorderedElementsAre("[0] 0/3 0/3 0 127.0.0.1", "[1] 1/3 1/3 0 127.0.0.1",
                                                        "[2] 2/3 2/3 0 127.0.0.1"));
}

TEST(Launch, StartsLocalSitesThatAreNotRanks) {
  LauncherProcess job({"--sites", "2"},
                      "echo out-{site} $TACIT_SITE/$TACIT_MIN_SITES$RANK$WORLD_SIZE${TACIT_JOIN:+ joins}");
  EXPECT_EQ(job.code(), 0) << job.err();
  EXPECT_THAT(lines_of(job.out()), UnorderedElementsAre("[0] out-0 local0/2", "[1] out-1 local1/2 joins"));
}

TEST(Launch, KeepsLocalJobOnLoopbackUnlessOtherSitesCanJoin) {
  const std::string script = "echo ${TACIT_SITE_IFNAME-all} $GLOO_SOCKET_IFNAME";
  LauncherProcess trial({"-n", "1"}, script);
  EXPECT_EQ(trial.code(), 0) << trial.err();
  EXPECT_EQ(trial.out(), "lo lo\n");
  LauncherProcess site({"-n", "1"}, script, {{"TACIT_SECRET_FILE", "own"}, {"GLOO_SOCKET_IFNAME", "eth7"}});
  EXPECT_EQ(site.code(), 0) << site.err();
  EXPECT_EQ(site.out(), "all eth7\n");
}

TEST(Launch, SharesPortJobIdAndSecret) {
  LauncherProcess job({"-np", "4"},
                      "echo same $MASTER_PORT $TACIT_JOB $TACIT_SECRET $TACIT_LAUNCH $TACIT_RESTART",
                      {{"SLURM_PROCID", "0"}, {"OMP_NUM_THREADS", "3"}});
  EXPECT_EQ(job.code(), 0) << job.err();
  const std::vector<std::string> printed = job.lines_after("same ");
  ASSERT_EQ(printed.size(), 4U);
  EXPECT_EQ(std::set<std::string>(printed.begin(), printed.end()).size(), 1U);
  EXPECT_THAT(printed[0], testing::MatchesRegex("[0-9]+ [0-9a-f]+ [0-9a-f]+ 1 0"));
  EXPECT_EQ(printed[0].substr(0, printed[0].rfind(" 1 0")).size(), printed[0].find(' ') + 1 + 16 + 1 + 64);
}

TEST(Launch, PreservesUserEnvironment) {
  LauncherProcess job(
      {"-n", "2", "-x", "COLOR=blue", "--network-interface", "lo"},
      "echo got $OMP_NUM_THREADS $COLOR $TACIT_SOCKET_IFNAME $GLOO_SOCKET_IFNAME ${SLURM_PROCID-none}",
      {{"SLURM_PROCID", "0"}, {"OMP_NUM_THREADS", "3"}});
  EXPECT_EQ(job.code(), 0) << job.err();
  EXPECT_THAT(job.lines_after("got "), UnorderedElementsAre("3 blue lo lo none", "3 blue lo lo none"));
}

TEST(Launch, DividesCoresAmongRanks) {
  const unsigned cores = std::thread::hardware_concurrency();
  for (const unsigned processes : {2U, 2 * cores}) {
    LauncherProcess job({"-n", std::to_string(processes)}, "echo threads $OMP_NUM_THREADS",
                        {{"OMP_NUM_THREADS", ""}});
    EXPECT_EQ(job.code(), 0) << job.err();
    EXPECT_THAT(job.lines_after("threads "), Each(std::to_string(std::max(1U, cores / processes))));
  }
}

TEST(Launch, DoesNotInterleaveLines) {
  LauncherProcess job(
      {"-n", "3"},
      "for i in 1 2 3; do head -c 1000000 /dev/zero | tr '\\0' $RANK; echo; done; printf 'the end "
      "of %d' $RANK");
  EXPECT_EQ(job.code(), 0) << job.err();
  std::map<char, int> long_lines, last_lines;
  for (const std::string& line : lines_of(job.out())) {
    ASSERT_EQ(line.substr(0, 1), "[");
    const char rank = line.at(1);
    if (line == std::string("[") + rank + "] the end of " + rank) ++last_lines[rank];
    if (line == std::string("[") + rank + "] " + std::string(1000000, rank)) ++long_lines[rank];
  }
  EXPECT_EQ(long_lines, (std::map<char, int>{{'0', 3}, {'1', 3}, {'2', 3}}));
  EXPECT_EQ(last_lines, (std::map<char, int>{{'0', 1}, {'1', 1}, {'2', 1}}));
}

TEST(Launch, KeepsStandardErrorSeparate) {
  LauncherProcess job({"-n", "2"}, "echo good; echo bad >&2");
  EXPECT_EQ(job.code(), 0);
  EXPECT_THAT(lines_of(job.out()), UnorderedElementsAre("[0] good", "[1] good"));
  EXPECT_THAT(lines_of(job.err()), UnorderedElementsAre("[0] bad", "[1] bad"));
}

TEST(Launch, OmitsPrefixForSingleRankOrOnRequest) {
  LauncherProcess one({"-n", "1"}, "printf 'a\\rb'");
  EXPECT_EQ(one.code(), 0);
  EXPECT_EQ(one.out(), "a\rb");
  LauncherProcess two({"-n", "2", "--no-prefix"}, "echo a");
  EXPECT_EQ(two.code(), 0);
  EXPECT_EQ(two.out(), "a\na\n");
}

TEST(Launch, WritesPerRankOutputFiles) {
  const TempDirectory directory;
  const std::string logs = directory.path() / "deep" / "logs";
  LauncherProcess job({"-n", "2", "--output-filename", logs}, "printf $RANK; echo bad >&2");
  EXPECT_EQ(job.code(), 0) << job.err();
  EXPECT_EQ(TempDirectory::read(logs + "/rank.1.out"), "1");
  EXPECT_EQ(TempDirectory::read(logs + "/rank.0.err"), "bad\n");
  EXPECT_EQ(lines_of(job.out()).size(), 2U);
}

TEST(Launch, ExitsWithCodeOfFirstFailure) {
  LauncherProcess job({"-n", "3", "--grace", "0.1"}, "test $RANK = 1 && exit 7; sleep 100");
  EXPECT_EQ(job.code(), 7);
  EXPECT_THAT(job.err(), testing::MatchesRegex("tacit launch: rank 1 \\(host localhost, pid [0-9]+\\) exited "
                                               "with code 7; 2 other ranks have 0.1 s to exit\n"));
}

TEST(Launch, ForwardsOutputDuringGracePeriod) {
  LauncherProcess job({"-n", "2", "--grace", "20"},
                      "test $RANK = 1 && kill -9 $$; sleep 0.5; echo rank 1 is lost >&2; exit 3");
  EXPECT_EQ(job.code(), 137);
  EXPECT_THAT(job.err(), HasSubstr("was killed by signal 9 (Killed); 1 other rank has 20 s to exit"));
  EXPECT_THAT(job.err(), HasSubstr("[0] rank 1 is lost"));
}

TEST(Launch, ReportsMissingOrNonexecutableCommand) {
  LauncherProcess job({"-n", "2", "no-such-command"}, "");
  EXPECT_EQ(job.code(), 127);
  EXPECT_EQ(job.err(), "tacit launch: host localhost: command 'no-such-command' not found\n");
  LauncherProcess directory({"-n", "2", "/"}, "");
  EXPECT_EQ(directory.code(), 126);
  EXPECT_THAT(directory.err(), HasSubstr("cannot run '/': Permission denied"));
}

TEST(Launch, ResolvesTacitToOwnExecutable) {
  LauncherProcess job({"-n", "2", "tacit", "--version"}, "", {{"PATH", "/bin:/usr/bin"}});
  EXPECT_EQ(job.code(), 0) << job.err();
  EXPECT_THAT(lines_of(job.out()), UnorderedElementsAre(HasSubstr("[0] "), HasSubstr("[1] ")));
}

TEST(Launch, PreservesUserSecret) {
  const std::string secret(64, 'a');
  LauncherProcess job({"-n", "1"}, "echo $TACIT_SECRET", {{"TACIT_SECRET", secret}});
  EXPECT_EQ(job.code(), 0);
  EXPECT_EQ(job.out(), secret + "\n");
  LauncherProcess file({"-n", "1"}, "echo $TACIT_SECRET$TACIT_SECRET_FILE", {{"TACIT_SECRET_FILE", "own"}});
  EXPECT_EQ(file.code(), 0);
  EXPECT_EQ(file.out(), "own\n");
}

TEST(Launch, RejectsInvalidOptions) {
  const std::vector<std::pair<std::vector<std::string>, std::string>> cases = {
      {{"-n", "0"}, "--np: must be a number of at least 1, got 0"},
      {{"--npp", "2"}, "unknown flag '--npp', did you mean '--np'?"},
      {{}, "specify the number of processes"},
      {{"-H", "a:2", "-n", "3"}, "3 processes do not fit into 2 slots (a:2)"},
      {{"-H", "a", "--hostfile", "b"}, "pass either -H or --hostfile, not both"},
      {{"--hostfile", "none"}, "cannot read hostfile none: No such file or directory"},
      {{"--nnodes", "2"}, "--nnodes 2 requires --master-addr"},
      {{"-n", "1", "-x", "NOT_THERE"}, "-x NOT_THERE: the variable is not set"},
      {{"-n", "1", "--workdir", "/not/there"},
       "host localhost: cannot change to directory /not/there: No such file"},
      {{"-n", "1", "--rdzv-endpoint", "a:x"}, "--rdzv-endpoint: the port must be from 1 to 65535, got 'x'"},
      {{"--sites", "2", "--master-port", "4711"}, "--master-port has no effect"},
      {{"--sites", "2", "--master_addr", "a"}, "--master-addr has no effect"},
      {{"--sites", "2", "--rdzv-endpoint", "a:1"}, "--rdzv-endpoint has no effect"},
      {{"--sites", "2", "--network-interface", "eth0"}, "--network-interface has no effect"},
      {{"--sites", "2", "--node-rank", "0"}, "--node-rank has no effect"},
      {{"--sites", "2", "-x", "TACIT_PORT=1"}, "-x TACIT_PORT has no effect"},
      {{"--sites", "2", "--respawn", "1"}, "--respawn has no effect"},
      {{"--sites", "2", "--min-ranks", "3"}, "--min-ranks 3 exceeds the number of processes, 2"},
      {{"-n", "2", "--min-ranks", "2", "--respawn", "1"}, "--respawn has no effect"},
      {{"-n", "1", "--rdzv-endpoint", "a", "--master-addr", "b"}, "--master-addr has no effect"},
      {{"-n", "1", "--rdzv-endpoint", "a:1", "--master-port", "2"}, "--master-port has no effect"},
      {{"-n", "1", "-x", "MASTER_PORT=1"}, "-x MASTER_PORT has no effect"},
      {{"-n", "1", "-x", "TACIT_MIN_RANKS=1"}, "use --min-ranks"},
      {{"-n", "1", "--ssh", "rsh"}, "--ssh has no effect"},
      {{"-H", "localhost", "--remote-tacit", "/opt/tacit"}, "--remote-tacit has no effect"},
      {{"-H", "a", "--ssh", "rsh", "--ssh-port", "22"}, "--ssh-port has no effect"},
  };
  for (const auto& [flags, part] : cases) {
    LauncherProcess job(flags, "true");
    EXPECT_EQ(job.code(), 2) << part;
    EXPECT_THAT(job.err(), HasSubstr(part));
    EXPECT_EQ(lines_of(job.err()).size(), 1U) << job.err();
  }
}

TEST(Launch, AcceptsTorchrunFlags) {
  LauncherProcess job(
      {"--nproc_per_node=2", "--nnodes", "3", "--node_rank", "1", "--rdzv_endpoint", "a:4711"},
      "echo at $RANK/$WORLD_SIZE $LOCAL_RANK $GROUP_RANK $MASTER_ADDR:$MASTER_PORT ${TACIT_JOB-none}");
  EXPECT_EQ(job.code(), 0) << job.err();
  EXPECT_THAT(job.lines_after("at "), UnorderedElementsAre("2/6 0 1 a:4711 none", "3/6 1 1 a:4711 none"));
}

TEST(Launch, StartsTwoHundredRanks) {
  LauncherProcess job({"-n", "200"}, "true");
  EXPECT_EQ(job.code(), 0) << job.err();
  EXPECT_EQ(job.out() + job.err(), "");
}

TEST(Launch, RestartsUpToMaxRestarts) {
  LauncherProcess job({"-n", "2", "--max-restarts", "2", "--grace", "0.1"},
                      "echo start $TACIT_RESTART $TACIT_JOB; test $RANK = 1 && exit 9; sleep 100");
  EXPECT_EQ(job.code(), 9);
  const std::vector<std::string> starts = job.lines_after("start ");
  EXPECT_EQ(starts.size(), 6U);
  EXPECT_EQ(std::set<std::string>(starts.begin(), starts.end()).size(), 3U);
  EXPECT_THAT(job.err(), HasSubstr("restarting all ranks (restart 2 of 2)"));
}

TEST(Launch, StopsRestartingAfterSuccess) {
  LauncherProcess job({"-n", "2", "--max-restarts", "5", "--grace", "0.1"}, "exit $((1 - TACIT_RESTART))");
  EXPECT_EQ(job.code(), 0) << job.err();
  EXPECT_THAT(job.err(), HasSubstr("restart 1 of 5"));
  EXPECT_THAT(job.err(), Not(HasSubstr("restart 2 of 5")));
}

TEST(Launch, DoesNotRestartAfterPermanentFailure) {
  LauncherProcess job({"-n", "2", "--max-restarts", "5", "no-such-command"}, "");
  EXPECT_EQ(job.code(), 127);
  EXPECT_THAT(job.err(), Not(HasSubstr("restarting")));
}

}  // namespace
}  // namespace tacit::launch_test
