#include "runner/checkpoint.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <filesystem>
#include <fstream>
#include <iterator>

#include "error_of.h"
#include "harness.h"
#include "paths.h"
#include "temp_directory.h"

namespace tacit::test::checkpoint_test {
namespace {

namespace fs = std::filesystem;

constexpr const char* task = "quadratic(dim=20, noise=0.2)";

// Stops a run midway from node 2, resumes it, and expects the same result bitwise as an uninterrupted run.
void expect_identical_after_resume(const std::string& recipe, const std::string& backend) {
  const TempDirectory directory;
  const std::string at = directory.path() / "run";
  const RunResult uninterrupted = run_case({recipe, task, backend, 90, 20});
  StopFlag stop;
  const auto observer = [&](int rank, Synchronizer& synchronizer) {
    if (rank == 2 && synchronizer.step() >= 20) stop.raise();
  };
  const RunResult first = run_case({recipe, task, backend, 90, 20, at}, observer, &stop);
  ASSERT_EQ(first.summary.stop_reason, StopReason::stopped) << recipe;
  ASSERT_LT(first.summary.last.step, 90) << recipe;
  const RunResult second = run_case({recipe, task, backend, 90, 20, "", at});
  EXPECT_EQ(parameter_bits(second), parameter_bits(uninterrupted))
      << recipe << " in " << backend << " stopped after " << first.summary.last.step;
  EXPECT_EQ(second.mass, uninterrupted.mass);
  EXPECT_EQ(second.summary.last.averages, uninterrupted.summary.last.averages);
  EXPECT_EQ(second.summary.last.train_loss, uninterrupted.summary.last.train_loss);
}

TEST(Checkpoint, ResumeIsBitwiseIdentical) {
  for (const std::string recipe :
       {"gradients = \"dense\"\ninner = \"adamw(lr=0.01)\"",
        "topology = \"ring\"\nstop_check_every = 4",
        "topology = \"one_peer\"\nschedule = \"every(5)\"\ninner = \"sgd(lr=0.1, momentum=0.9)\"",
        "topology = \"ring\"\ndelay = 1\nstop_check_every = 4",
        "topology = \"one_peer\"\ndelay = 3\nschedule = \"every(8)\"",
        "schedule = \"every(6)\"\ndelay = 3",
        "schedule = \"every(20)\"\ndelay = 19",
        "topology = \"push(degree=2)\"\ndelay = 1\nstop_check_every = 4",
        "schedule = \"every(6)\"\nouter = \"slowmo\"\noptimizer_state = \"reset\"\ninner = \"sgd(lr=0.1, "
        "momentum=0.9)\"",
        "schedule = \"growing(initial_period=3, rounds=6)\"",
        "group_size = 2\ntopology = \"ring\"\nstop_check_every = 4",
        "gradients = \"topk(density=0.2)\"\ninner = \"sgd(lr=0.1, schedule=cosine)\"",
        "gradients = \"powersgd\"",
        "gradients = \"qsgd\"",
        "gradients = \"two_means\"\nschedule = \"every(7)\"",
        "topology = \"ring\"\ncodec = \"sign\"\nconsensus_step_size = 0.2\nstop_check_every = 4",
        "topology = \"one_peer\"\ncodec = \"bf16\"\ndelay = 2\nstop_check_every = 4",
        "schedule = \"every(6)\"\nglobal_codec = \"topk(density=0.2)\"\ndelay = 3",
        "schedule = \"every(8)\"\nfragments = 4\nmerge = 0.5\ndelay = 2\nglobal_codec = \"int8\"\nouter = "
        "\"nesterov\"",
        "topology = \"ring\"\ncorrection = \"d2\"\nconsensus_step_size = 0.5\nstop_check_every = 4",
        "topology = \"one_peer\"\ncorrection = \"tracking\"\nschedule = \"every(9)\"",
        "topology = \"one_peer\"\nschedule = \"aga(initial_period=3, warmup=9)\"",
        "schedule = \"variance(initial_period=3)\"",
        "schedule = \"lupa(initial_period=3)\"\ndelay = 1",
        "schedule = \"adacomm(initial_period=9)\"",
        "schedule = \"fda(initial_period=2)\"",
        "schedule = \"qsr(alpha=0.2, initial_period=3)\"\ninner = \"sgd(lr=0.1, schedule=cosine(warmup=9))\"",
        "topology = \"pairs\"\ngossip_every = 4\nouter_on = \"gossip\"\nouter = "
        "\"heavy_ball\"\nstop_check_every = 4",
        "topology = \"pairs\"\ngossip_every = 4\nouter_on = \"gossip\"\nouter = \"velocity\"\nschedule = "
        "\"every(12)\"\nstop_check_every = 4"}) {
    expect_identical_after_resume(recipe, "sim(nodes=6)");
    expect_identical_after_resume(recipe, "threads(nodes=6)");
  }
  // depends on wall time on other backends
  expect_identical_after_resume("schedule = \"budget\"", "sim(nodes=6)");
}

// Saving does not change the run, and resuming gives the same result.
TEST(Checkpoint, CanBeSavedAtAnyStep) {
  for (const std::string recipe : {"topology = \"one_peer\"\nschedule = \"every(5)\"",
                                   "topology = \"ring\"\ndelay = 1\nstop_check_every = 4",
                                   "topology = \"one_peer\"\ndelay = 3\nschedule = \"every(8)\"",
                                   "topology = \"push(degree=2)\"\nstop_check_every = 4"}) {
    const RunResult uninterrupted = run_case({recipe, task, "sim(nodes=6)", 43, 10});
    for (const long every : {1, 7}) {
      const TempDirectory directory;
      RunCase config{recipe, task, "threads(nodes=6)", 43, 10, directory.path()};
      config.save_every = every;
      const RunResult saving = run_case(config);
      EXPECT_EQ(parameter_bits(saving), parameter_bits(uninterrupted)) << recipe << " saved every " << every;
      EXPECT_EQ(saving.summary.last.train_loss, uninterrupted.summary.last.train_loss);
      const RunResult resumed = run_case({recipe, task, "sim(nodes=6)", 43, 10, "", directory.path()});
      EXPECT_EQ(parameter_bits(resumed), parameter_bits(uninterrupted))
          << recipe << " resumed, saved every " << every;
      EXPECT_EQ(resumed.summary.last.train_loss, uninterrupted.summary.last.train_loss);
    }
  }
}

// The fixture was written in format version 4 by `tacit run --save_every 17 --steps 40`.
TEST(Checkpoint, RejectsOlderFormatVersion) {
  const fs::path fixture = source_path("/tests/golden/checkpoint");
  const auto names_both_versions =
      testing::AllOf(testing::HasSubstr("format version 4"), testing::HasSubstr("reads version 17"));
  EXPECT_THAT(test::error_of([&] { read_state(fixture / "node-0.tacit", [](Archive&) {}); }),
              names_both_versions);
}

// If a stopping run is then killed, its last checkpoint must still be valid.
TEST(Checkpoint, StaysCommittedWhileRunStops) {
  const TempDirectory directory;
  RunCase config{"schedule = \"every(4)\"", task, "sim(nodes=2)", 50, 10, directory.path()};
  config.save_every = 10;
  const fs::path marker = checkpoint_at(directory.path(), 10, 2).directory / "committed";
  bool was_committed = false, lost = false;
  StopFlag stop;
  const auto observer = [&](int /*rank*/, Synchronizer& synchronizer) {
    if (synchronizer.step() >= 9) stop.raise();
    lost = lost || (was_committed && !fs::exists(marker));
    was_committed = was_committed || fs::exists(marker);
  };
  EXPECT_EQ(run_case(config, observer, &stop).summary.last.step, 10);
  EXPECT_TRUE(was_committed);
  EXPECT_FALSE(lost);
}

class StoppedRun : public testing::Test {
 protected:
  void SetUp() override {
    StopFlag stop;
    stop.raise();
    run_case({recipe_, task, backend_, 50, 0, run_path_}, {}, &stop);
  }

  std::string failure(const RunCase& resumed) {
    return test::error_of([&] { return run_case(resumed); });
  }
  RunCase resumed() { return {recipe_, task, backend_, 50, 0, "", run_path_}; }

  TempDirectory directory_;
  std::string run_path_ = directory_.path() / "run";
  std::string recipe_ = "schedule = \"every(2)\"", backend_ = "sim(nodes=3)";
};

TEST_F(StoppedRun, ResumesWithDifferentNodeCount) {
  RunCase other = resumed();
  other.backend = "sim(nodes=4)";
  EXPECT_EQ(failure(other), "no error");
}

// With identical nodes the node count does not affect the result, so any lost state shows up as a difference.
TEST(Checkpoint, KeepsOptimizerAndScheduleStateAcrossNodeCounts) {
  const std::string iid_task = "quadratic(dim=20, heterogeneity=0)", inner = "\ninner = \"adamw(lr=0.1)\"";
  for (const std::string recipe :
       {"gradients = \"dense\"", "schedule = \"every(5)\"\nouter = \"nesterov(lr=0.7, momentum=0.9)\"",
        "schedule = \"growing(initial_period=3, rounds=6)\"",
        "schedule = \"every(7)\"\nouter = \"slowmo\""}) {
    const RunResult uninterrupted = run_case({recipe + inner, iid_task, "sim(nodes=2)", 50, 0});
    for (const char* before : {"sim(nodes=1)", "sim(nodes=4)"}) {
      const TempDirectory directory;
      RunCase first{recipe + inner, iid_task, before, 25, 0, directory.path()};
      first.save_every = 23;
      run_case(first);
      const RunResult then =
          run_case({recipe + inner, iid_task, "sim(nodes=2)", 50, 0, "", directory.path()});
      EXPECT_EQ(parameter_bits(then), parameter_bits(uninterrupted)) << recipe << " started on " << before;
    }
  }
}

TEST_F(StoppedRun, RejectsDifferentTask) {
  RunCase other = resumed();
  other.task = "quadratic(dim=20, noise=0.3)";
  EXPECT_THAT(failure(other), testing::HasSubstr("a different task"));
  other.recipe += "\ninner = \"sgd(momentum=0.9)\"";
  EXPECT_THAT(failure(other), testing::HasSubstr("a different task"));
}

// A different recipe inherits the averaged model, and the momentum if it has the same meaning.
TEST(Checkpoint, TransfersCompatibleStateToDifferentRecipe) {
  const std::string inner = "\ninner = \"sgd(lr=0.1, momentum=0.9)\"";
  const std::string before = "schedule = \"every(2)\"", now = "topology = \"ring\"\nstop_check_every = 4";
  const auto switch_recipe = [&](const std::string& old_recipe, const std::string& new_recipe) {
    const TempDirectory directory;
    RunCase first{old_recipe, task, "sim(nodes=3)", 20, 0, directory.path()};
    first.save_every = 10;
    run_case(first);
    return parameter_bits(run_case({new_recipe, task, "sim(nodes=3)", 11, 0, "", directory.path()}));
  };
  const std::string plain = "\ninner = \"sgd(lr=0.1)\"";
  // The first step with zero momentum equals a step without momentum.
  EXPECT_NE(switch_recipe(before + inner, now + inner), switch_recipe(before + inner, now + plain));
  EXPECT_EQ(switch_recipe(before + plain, now + inner), switch_recipe(before + plain, now + plain));
}

// With `local`, each node has its own momentum.
TEST(Checkpoint, SwitchToSynchronousRecipeKeepsReplicasEqual) {
  const std::string inner = "\ninner = \"sgd(lr=0.1, momentum=0.9)\"";
  const TempDirectory directory;
  RunCase first{"schedule = \"every(5)\"" + inner, task, "sim(nodes=3)", 20, 0, directory.path()};
  first.save_every = 12;
  run_case(first);
  const RunResult then =
      run_case({"gradients = \"dense\"" + inner, task, "sim(nodes=3)", 30, 0, "", directory.path()});
  EXPECT_EQ(then.parameters[0], then.parameters[1]);
  EXPECT_EQ(then.parameters[0], then.parameters[2]);
}

TEST_F(StoppedRun, RejectsCorruptOrTruncatedStateFile) {
  const fs::path path = find_checkpoint(run_path_).state_path(1);
  std::ifstream in(path, std::ios::binary);
  const std::string good(std::istreambuf_iterator<char>(in), {});
  const auto with = [&](const std::string& bytes) {
    std::ofstream(path, std::ios::binary | std::ios::trunc) << bytes;
    return failure(resumed());
  };
  for (std::size_t at = 0; at < good.size(); at += 7) {
    std::string bad = good;
    bad[at] = static_cast<char>(bad[at] ^ 0x10);
    EXPECT_THAT(with(bad), testing::HasSubstr("node-1.tacit")) << at;
    EXPECT_THAT(with(good.substr(0, at)), testing::HasSubstr("node-1.tacit")) << at;
  }
  EXPECT_EQ(with(good), "no error");
}

TEST_F(StoppedRun, RejectsTotalStepsBelowCheckpointStep) {
  StopFlag stop;
  run_case(
      {recipe_, task, backend_, 50, 0, run_path_},
      [&](int, Synchronizer& t) {
        if (t.step() >= 20) stop.raise();
      },
      &stop);
  RunCase shorter = resumed();
  shorter.steps = 15;
  EXPECT_THAT(failure(shorter), testing::HasSubstr("increase steps"));
}

TEST_F(StoppedRun, RejectsUncommittedCheckpoint) {
  fs::remove(find_checkpoint(run_path_).directory / "committed");
  EXPECT_THAT(failure(resumed()), testing::HasSubstr("no complete checkpoint"));
}

}  // namespace
}  // namespace tacit::test::checkpoint_test
