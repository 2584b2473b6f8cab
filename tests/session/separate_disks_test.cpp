// Tests checkpointing and resuming on hosts that share no disk.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <filesystem>

#include "harness.h"
#include "runner/checkpoint.h"
#include "tcp_ranks.h"

namespace tacit::test::own_disks_test {
namespace {

namespace fs = std::filesystem;

constexpr const char* task = "quadratic(dim=20, noise=0.2)";

// Three processes, each with a private directory.
class SeparateDisks : public testing::Test {
 protected:
  using Errors = std::vector<std::string>;

  [[nodiscard]] std::string directory_of(int rank) const {
    return ranks_.directory().path() / std::to_string(rank);
  }
  [[nodiscard]] fs::path saved(int rank, long step) const {
    return checkpoint_at(directory_of(rank), step, ranks_.size()).directory;
  }

  // Saves checkpoints at steps 10, 20 and 30.
  Errors train(RunResult& rank0_result) const {
    return ranks_.run([&](Backend& backend) {
      RunCase config{"schedule = \"every(4)\"", task, "", 35, 0, directory_of(backend.first_rank())};
      config.save_every = 10;
      RunResult result = run_case_on(backend, config);
      if (backend.first_rank() == 0) rank0_result = std::move(result);
    });
  }

  // Stores the step from which each rank would resume, or -1.
  Errors find_common_steps(std::vector<long>& steps) const {
    steps.assign(static_cast<std::size_t>(ranks_.size()), 0);
    return ranks_.run([&](Backend& backend) {
      const auto common = common_checkpoint(backend, directory_of(backend.first_rank()));
      steps[static_cast<std::size_t>(backend.first_rank())] = common ? common->step : -1;
    });
  }

  const tcp::test::Ranks ranks_{3, [](int, tcp::JobSettings& settings) { settings.identity.local_rank = 0; }};
};

TEST_F(SeparateDisks, ResumesFromNewestCheckpointCommittedEverywhere) {
  RunResult undisturbed;
  std::vector<long> steps;
  EXPECT_THAT(find_common_steps(steps), testing::Each(""));
  EXPECT_THAT(steps, testing::Each(-1)) << "no rank has a checkpoint";
  ASSERT_THAT(train(undisturbed), testing::Each(""));
  EXPECT_THAT(find_common_steps(steps), testing::Each(""));
  EXPECT_THAT(steps, testing::Each(30));
  fs::remove(saved(1, 30) / "committed");  // as if killed before the commit
  EXPECT_THAT(find_common_steps(steps), testing::Each(""));
  EXPECT_THAT(steps, testing::Each(20));
  fs::remove_all(directory_of(2));
  EXPECT_THAT(
      find_common_steps(steps),
      testing::Each(testing::HasSubstr("rank 0 has a checkpoint of step 30, and rank 2 has no checkpoint")));
}

TEST_F(SeparateDisks, ReportsRanksMovedToOtherHosts) {
  RunResult undisturbed;
  std::vector<long> steps;
  ASSERT_THAT(train(undisturbed), testing::Each(""));
  fs::rename(directory_of(0), directory_of(3));
  for (int rank = 0; rank < 3; ++rank) fs::rename(directory_of(rank + 1), directory_of(rank));
  EXPECT_THAT(find_common_steps(steps),
              testing::Each(testing::HasSubstr("start each rank on its original host")));
}

TEST_F(SeparateDisks, SkipsCheckpointThatOneRankCannotWrite) {
  RunResult undisturbed, disturbed;
  ASSERT_THAT(train(undisturbed), testing::Each(""));
  EXPECT_THAT(undisturbed.summary.info.warnings, testing::IsEmpty());
  for (int rank = 0; rank < 3; ++rank) fs::remove_all(directory_of(rank));
  fs::create_directories(saved(1, 20) / "node-1.tacit" / "in the way");
  ASSERT_THAT(train(disturbed), testing::Each(""));
  EXPECT_EQ(parameter_bits(disturbed), parameter_bits(undisturbed));
  EXPECT_THAT(disturbed.summary.info.warnings,
              testing::ElementsAre(testing::HasSubstr("no checkpoint of step 20: rank 1 could not write")));
  for (int rank = 0; rank < 3; ++rank) {
    EXPECT_TRUE(fs::exists(saved(rank, 10) / "committed"));
    EXPECT_EQ(fs::exists(saved(rank, 20)), rank == 1) << "only what tacit has not written remains";
    EXPECT_TRUE(fs::exists(saved(rank, 30) / "committed"));
  }
}

}  // namespace
}  // namespace tacit::test::own_disks_test
