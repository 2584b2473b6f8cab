// Tests the launchers of several machines, on loopback.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <csignal>

#include "paths.h"
#include "process.h"

namespace tacit::launch_machines_test {
namespace {

using testing::ElementsAre;
using testing::HasSubstr;
using testing::UnorderedElementsAre;

// The first machine of a job.
class First : public LauncherProcess {
 public:
  First(std::vector<std::string> flags, const std::string& script)
      : LauncherProcess(on_loopback(std::move(flags)), script) {}

  // Returns the environment of a machine that joins, from the printed command.
  [[nodiscard]] Environment invitation() const {
    const std::string name = "TACIT_INVITATION";
    EXPECT_TRUE(has_written("Or pass --join")) << err();
    const std::string rest = err().substr(err().find(name) + name.size() + 1);
    return {{name, rest.substr(0, rest.find(' '))}};
  }

 private:
  static std::vector<std::string> on_loopback(std::vector<std::string> flags) {
    flags.insert(flags.end(), {"--master-addr", "127.0.0.1", "--master-port", std::to_string(free_port())});
    return flags;
  }
};

const std::string sleeps = "echo pid $$; exec sleep 300";

TEST(LaunchMachines, NumbersTheRanksOfUnequalMachines) {
  const std::string script =
      "echo at $RANK/$WORLD_SIZE $LOCAL_RANK/$LOCAL_WORLD_SIZE $GROUP_RANK/$GROUP_WORLD_SIZE";
  First first(ranks(2, {"--nnodes", "3"}), script);
  LauncherProcess third({"--node_rank", "2"}, script, first.invitation());
  LauncherProcess second({"--node-rank=1", "--nproc_per_node=1"}, script, first.invitation());
  for (Process* machine : std::vector<Process*>{&first, &second, &third})
    EXPECT_EQ(machine->code(), 0) << machine->err();
  EXPECT_THAT(first.lines_after("at "), UnorderedElementsAre("0/5 0/2 0/3", "1/5 1/2 0/3"));
  EXPECT_THAT(second.lines_after("at "), ElementsAre("2/5 0/1 1/3"));
  EXPECT_THAT(third.lines_after("at "), UnorderedElementsAre("3/5 0/2 2/3", "4/5 1/2 2/3"));
}

TEST(LaunchMachines, RejectsOnlyTheMachineWithAContradictoryFlag) {
  First first({"--nnodes", "2"}, "true");
  LauncherProcess wrong({"--max-restarts", "3"}, "true", first.invitation());
  EXPECT_EQ(wrong.code(), 2);
  EXPECT_THAT(wrong.err(), HasSubstr("the first machine sets --max-restarts for the whole job, and has 0"));
  LauncherProcess right({}, "true", first.invitation());
  EXPECT_EQ(right.code(), 0) << right.err();
  EXPECT_EQ(first.code(), 0) << first.err();
}

TEST(LaunchMachines, ReportsAFailedRankOnAllMachines) {
  First first({"--nnodes", "2", "--grace", "0.1"}, sleeps);
  LauncherProcess other({}, "exit 7", first.invitation());
  EXPECT_EQ(other.code(), 7);
  EXPECT_EQ(first.code(), 1);
  EXPECT_THAT(first.err(), testing::ContainsRegex("rank 1 .* exited with code 7"));
}

TEST(LaunchMachines, EndWithTheFirstMachine) {
  for (const int number : {SIGTERM, SIGKILL}) {
    First first({"--nnodes", "2"}, sleeps);
    LauncherProcess other({"--grace", "0.1"}, sleeps, first.invitation());
    const pid_t rank = other.pids(1).at(0);
    first.signal(number);
    EXPECT_EQ(other.code(), 1) << other.err();
    EXPECT_FALSE(alive(rank));
  }
}

TEST(LaunchMachines, RestartWithTheReplacementOfALostMachine) {
  const std::string script = "test $TORCHELASTIC_RESTART_COUNT = 1 && exit; " + sleeps;
  First first({"--nnodes", "2", "--max-restarts", "1", "--grace", "0.1"}, script);
  LauncherProcess lost({}, script, first.invitation());
  ASSERT_EQ(lost.pids(1).size(), 1U);
  lost.signal(SIGKILL);
  ASSERT_TRUE(first.has_written("waiting for the other machines"));
  LauncherProcess replacement({}, script, first.invitation());
  EXPECT_EQ(replacement.code(), 0) << replacement.err();
  EXPECT_EQ(first.code(), 0) << first.err();
}

TEST(LaunchMachines, DoNotRestartOnceOneHasFinished) {
  First first({"--nnodes", "2", "--max-restarts", "1"}, await_go + "; exit 3");
  LauncherProcess other({}, "true", first.invitation());
  EXPECT_EQ(other.code(), 0) << other.err();
  first.go();
  EXPECT_EQ(first.code(), 3);
  EXPECT_THAT(first.err(), HasSubstr("another machine has finished"));
}

// Two elastic machines with one restart, whose ranks succeed only in the job's second start.
class LastRestart : public testing::Test {
 protected:
  static void kill_rank(const LauncherProcess& machine, std::size_t start) {
    kill(machine.pids(start + 1).at(start), SIGTERM);
  }

  const std::string script_ =
      "echo joins $TACIT_JOINS; [ $TORCHELASTIC_RESTART_COUNT != 0 -a $TACIT_JOINS = 0 ] || { " + sleeps +
      "; }";
  First first_{{"--nnodes", "2", "--min-ranks", "1", "--max-restarts", "1"}, script_};
  LauncherProcess other_{{}, script_, first_.invitation()};
};

TEST_F(LastRestart, FollowsTheLossOfAllRanks) {
  kill_rank(first_, 0);
  ASSERT_TRUE(first_.has_written("rank 0 (")) << first_.err();
  kill_rank(other_, 0);
  for (LauncherProcess* machine : std::vector<LauncherProcess*>{&first_, &other_}) {
    EXPECT_EQ(machine->code(), 0) << machine->err();
    EXPECT_THAT(machine->lines_after("joins "), ElementsAre("0", "0"));
  }
}

TEST_F(LastRestart, IncludesAMachineThatHasFailedToRejoin) {
  kill_rank(other_, 0);
  kill_rank(other_, 1);
  ASSERT_TRUE(other_.has_written("no restarts left")) << other_.err();
  kill_rank(first_, 0);
  EXPECT_EQ(first_.code(), 0) << first_.err();
  EXPECT_EQ(other_.code(), 0) << other_.err();
  EXPECT_THAT(other_.lines_after("joins "), ElementsAre("0", "1", "0"));
}

TEST(LaunchMachines, AcceptAnIpv6AddressInBrackets) {
  LauncherProcess first(
      {"--nnodes", "2", "--master-addr", "[::1]", "--master-port", std::to_string(free_port())}, "true");
  EXPECT_TRUE(first.has_written("@[::1]:")) << first.err();
}

// Three machines that train, of which any one may continue alone.
class ElasticMachines : public testing::Test {
 protected:
  void SetUp() override {
    ASSERT_TRUE(becomes_true([&] { return has_logged_metrics(first_.directory.path()); })) << first_.err();
  }
  static void kill_rank(const LauncherProcess& machine) { kill(machine.pids(1).at(0), SIGKILL); }

  const std::string script_ =
      "echo pid $$; exec " + test::tacit_program() + " run --method local --steps 1000000000 --log-every 300";
  First first_{{"--nnodes", "3", "--min-ranks", "1"}, script_};
  LauncherProcess second_{{"--node-rank", "1"}, script_, first_.invitation()};
  LauncherProcess third_{{"--node-rank", "2"}, script_, first_.invitation()};
};

TEST_F(ElasticMachines, AdmitAReplacementEvenWithoutRankZero) {
  kill_rank(first_);
  ASSERT_TRUE(second_.has_written("continuing with 2")) << second_.err();
  third_.signal(SIGKILL);
  ASSERT_TRUE(second_.has_written("continuing with 1")) << second_.err();
  LauncherProcess replacement({}, script_, first_.invitation());
  EXPECT_TRUE(second_.has_written("has joined; continuing with 2")) << second_.err() << replacement.err();
}

TEST_F(ElasticMachines, ContinueWhenTheFirstIsPreempted) {
  first_.signal(SIGTERM);
  EXPECT_EQ(first_.code(), 128 + SIGTERM);
  third_.signal(SIGKILL);
  EXPECT_TRUE(second_.has_written("continuing with 1")) << second_.err();
  EXPECT_THAT(second_.err(), testing::Not(HasSubstr("has stopped the job")));
}

}  // namespace
}  // namespace tacit::launch_machines_test
