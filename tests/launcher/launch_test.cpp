#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <csignal>
#include <set>
#include <sstream>

#include "paths.h"
#include "process.h"

namespace tacit::launch_test {
namespace {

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
  LauncherProcess job(ranks(3, {"--tee", "3"}),
                      "echo $RANK/$WORLD_SIZE $LOCAL_RANK/$LOCAL_WORLD_SIZE $GROUP_RANK $MASTER_ADDR");
  EXPECT_EQ(job.code(), 0) << job.err();
  EXPECT_THAT(lines_of(job.out()), UnorderedElementsAre("[0] 0/3 0/3 0 127.0.0.1", "[1] 1/3 1/3 0 127.0.0.1",
                                                        "[2] 2/3 2/3 0 127.0.0.1"));
}

TEST(Launch, SharesPortJobIdAndSecret) {
  LauncherProcess job(
      ranks(4), "echo same $MASTER_PORT $TACIT_JOB $TACIT_SECRET $TACIT_LAUNCH $TORCHELASTIC_RESTART_COUNT",
      {{"SLURM_PROCID", "0"}, {"OMP_NUM_THREADS", "3"}});
  EXPECT_EQ(job.code(), 0) << job.err();
  const std::vector<std::string> printed = job.lines_after("same ");
  ASSERT_EQ(printed.size(), 4U);
  EXPECT_EQ(std::set<std::string>(printed.begin(), printed.end()).size(), 1U);
  EXPECT_THAT(printed[0], testing::MatchesRegex("[0-9]+ [0-9a-f]+ [0-9a-f]+ 1 0"));
  EXPECT_EQ(printed[0].substr(0, printed[0].rfind(" 1 0")).size(), printed[0].find(' ') + 1 + 16 + 1 + 64);
}

TEST(Launch, SetsDefaultsOnlyForUnsetVariables) {
  const std::string script = "echo $OMP_NUM_THREADS $GLOO_SOCKET_IFNAME";
  LauncherProcess unset(ranks(2), script, {{"OMP_NUM_THREADS", ""}, {"GLOO_SOCKET_IFNAME", ""}});
  EXPECT_EQ(unset.result(60).out, "1 lo\n1 lo\n");
  LauncherProcess set(ranks(2), script, {{"OMP_NUM_THREADS", "3"}, {"GLOO_SOCKET_IFNAME", "eth7"}});
  EXPECT_EQ(set.result(60).out, "3 eth7\n3 eth7\n");
}

TEST(Launch, DoesNotInterleaveLines) {
  LauncherProcess job(
      ranks(3, {"--tee", "1"}),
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
  LauncherProcess job(ranks(2, {"--tee", "3"}), "echo good; echo bad >&2");
  EXPECT_EQ(job.code(), 0);
  EXPECT_THAT(lines_of(job.out()), UnorderedElementsAre("[0] good", "[1] good"));
  EXPECT_THAT(lines_of(job.err()), UnorderedElementsAre("[0] bad", "[1] bad"));
}

TEST(Launch, LeavesOutputUnchangedByDefault) {
  LauncherProcess job(ranks(2), "printf 'a\\rb'");
  EXPECT_EQ(job.code(), 0);
  EXPECT_EQ(job.out(), "a\rba\rb");
}

TEST(Launch, WritesPerRankOutputFiles) {
  const TempDirectory directory;
  const std::string logs = directory.path() / "deep" / "logs";
  LauncherProcess job(ranks(2, {"--log-dir", logs}), "printf $RANK; echo bad >&2");
  EXPECT_EQ(job.code(), 0) << job.err();
  EXPECT_EQ(TempDirectory::read(logs + "/rank.1.out"), "1");
  EXPECT_EQ(TempDirectory::read(logs + "/rank.0.err"), "bad\n");
  EXPECT_EQ(job.out().size(), 2U);
}

TEST(Launch, ExitsWithCodeOfFirstFailure) {
  LauncherProcess job(ranks(3, {"--grace", "0.1"}), "test $RANK = 1 && exit 7; sleep 100");
  EXPECT_EQ(job.code(), 7);
  EXPECT_THAT(job.err(), testing::MatchesRegex("tacit: rank 1 \\(host .*, pid [0-9]+\\) exited "
                                               "with code 7; 2 ranks have 0.1 s to exit\n"));
}

TEST(Launch, ForwardsOutputDuringGracePeriod) {
  LauncherProcess job(ranks(2, {"--grace", "20", "--tee", "2"}),
                      "test $RANK = 1 && kill -9 $$; " + await_go + "; echo rank 1 is lost >&2; exit 3");
  ASSERT_TRUE(job.has_written("was killed"));
  job.go();
  EXPECT_EQ(job.code(), 137);
  EXPECT_THAT(job.err(), HasSubstr("was killed by signal 9 (Killed); 1 rank has 20 s to exit"));
  EXPECT_THAT(job.err(), HasSubstr("[0] rank 1 is lost"));
}

TEST(Launch, ReportsMissingOrNonexecutableCommand) {
  LauncherProcess job(ranks(2, {"--no-python", "no-such-command"}), "");
  EXPECT_EQ(job.code(), 127);
  EXPECT_EQ(job.err(), "tacit: cannot run 'no-such-command': No such file or directory\n");
  LauncherProcess directory(ranks(2, {"--no-python", "/"}), "");
  EXPECT_EQ(directory.code(), 126);
  EXPECT_THAT(directory.err(), HasSubstr("cannot run '/': Permission denied"));
}

TEST(Launch, ResolvesTacitToOwnExecutable) {
  LauncherProcess job(ranks(2, {"--tee", "1", "--no-python", "tacit", "--version"}), "",
                      {{"PATH", "/bin:/usr/bin"}});
  EXPECT_EQ(job.code(), 0) << job.err();
  EXPECT_THAT(lines_of(job.out()), UnorderedElementsAre(HasSubstr("[0] "), HasSubstr("[1] ")));
}

TEST(Launch, PreservesUserSecret) {
  const std::string secret(64, 'a');
  LauncherProcess job(ranks(1), "echo $TACIT_SECRET", {{"TACIT_SECRET", secret}});
  EXPECT_EQ(job.code(), 0);
  EXPECT_EQ(job.out(), secret + "\n");
  LauncherProcess file(ranks(1), "echo $TACIT_SECRET$TACIT_SECRET_FILE", {{"TACIT_SECRET_FILE", "own"}});
  EXPECT_EQ(file.code(), 0);
  EXPECT_EQ(file.out(), "own\n");
}

TEST(Launch, RejectsInvalidOptions) {
  const std::vector<std::pair<std::vector<std::string>, std::string>> cases = {
      {ranks(0), "--nproc-per-node must be a positive number"},
      {{"--nnode", "2"}, "unknown flag '--nnode', did you mean '--nnodes'?"},
      {{"--nnodes", "1:4"}, "--nnodes must be one positive number"},
      {{"--nnodes", "2", "--node-rank", "2"}, "--node-rank must be below --nnodes 2"},
      {{"--nnodes", "2", "--node-rank", "1"}, "with the invitation that the first machine has printed"},
      {{"--nnodes", "2", "--rdzv-endpoint", "a:x"},
       "--rdzv-endpoint: the port must be from 1 to 65535, got 'x'"},
      {{"--rdzv-endpoint", "a", "--master-addr", "b"}, "--master-addr has no effect"},
      {{"--join", "secret@a"}, "the invitation must be SECRET@HOST:PORT"},
      {{"--join", "a:1"}, "the machines need a shared secret"},
      {{"--method", "auto"}, "--method is for a script"},
      {{"--respawn", "1"}, "--respawn has no effect"},
      {ranks(2, {"--min-ranks", "3"}), "--min-ranks 3 exceeds the job's 2 ranks"},
      {ranks(3, {"--ranks-per-site", "2"}), "--ranks-per-site 2 does not divide the job's 3 ranks"},
  };
  for (const auto& [flags, part] : cases) {
    LauncherProcess job(flags, "true");
    EXPECT_EQ(job.code(), 2) << part;
    EXPECT_THAT(job.err(), HasSubstr(part));
    EXPECT_EQ(lines_of(job.err()).size(), 1U) << job.err();
  }
}

TEST(Launch, RejectsAQuorumThatOnlyTheProgramKnows) {
  LauncherProcess job(ranks(3), test::tacit_program() + " run --min-ranks 2");
  EXPECT_EQ(job.code(), 2);
  EXPECT_THAT(job.err(), HasSubstr("use `tacit launch --min-ranks 2`"));
}

TEST(Launch, StartsTwoHundredRanks) {
  LauncherProcess job(ranks(200), "true");
  EXPECT_EQ(job.code(), 0) << job.err();
  EXPECT_EQ(job.out() + job.err(), "");
}

TEST(Launch, RestartsUpToMaxRestarts) {
  LauncherProcess job(
      ranks(2, {"--max-restarts", "2", "--grace", "0.1"}),
      "echo start $TORCHELASTIC_RESTART_COUNT $TACIT_JOB; test $RANK = 1 && exit 9; sleep 100");
  EXPECT_EQ(job.code(), 9);
  const std::vector<std::string> starts = job.lines_after("start ");
  EXPECT_EQ(starts.size(), 6U);
  EXPECT_EQ(std::set<std::string>(starts.begin(), starts.end()).size(), 3U);
  EXPECT_THAT(job.err(), HasSubstr("restarting (restart 2 of 2)"));
}

TEST(Launch, StopsRestartingAfterSuccess) {
  LauncherProcess job(ranks(2, {"--max-restarts", "5", "--grace", "0.1"}),
                      "exit $((1 - TORCHELASTIC_RESTART_COUNT))");
  EXPECT_EQ(job.code(), 0) << job.err();
  EXPECT_THAT(job.err(), HasSubstr("restart 1 of 5"));
  EXPECT_THAT(job.err(), Not(HasSubstr("restart 2 of 5")));
}

TEST(Launch, DoesNotRestartAfterPermanentFailure) {
  LauncherProcess job(ranks(2, {"--max-restarts", "5", "--no-python", "no-such-command"}), "");
  EXPECT_EQ(job.code(), 127);
  EXPECT_THAT(job.err(), Not(HasSubstr("restarting")));
}

}  // namespace
}  // namespace tacit::launch_test
