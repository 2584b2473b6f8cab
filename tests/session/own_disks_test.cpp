// Runs of hosts that share no disk, and where they go on.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <filesystem>

#include "harness.h"
#include "session/checkpoint.h"
#include "session/external_loop.h"
#include "tcp_ranks.h"

namespace tacit::test::own_disks_test {
namespace {

namespace fs = std::filesystem;

constexpr const char* task = "quadratic(dim=20, noise=0.2)";

// A program's model.
class Number final : public ModelStorage {
 public:
  static Layout layout() {
    Layout one;
    one.add("x", 1, 1);
    return one;
  }
  void connect(Engine& /*engine*/) override {}
  void fetch(Role /*what*/, std::size_t /*number*/, Buffer to) override { host_ops().write(x_, to); }
  void put(Role /*what*/, std::size_t /*number*/, Buffer from) override { host_ops().read(from, x_); }

 private:
  std::vector<float> x_ = {1};
};

// Three processes, each with a folder that no other one sees.
class OwnDisks : public testing::Test {
 protected:
  using Errors = std::vector<std::string>;

  [[nodiscard]] std::string at(int rank) const { return ranks_.folder().path() / std::to_string(rank); }
  [[nodiscard]] fs::path saved(int rank, long step) const {
    return checkpoint_at(at(rank), step, ranks_.size()).folder;
  }

  // With checkpoints of steps 10, 20 and 30.
  Errors train(Result& of_first) const {
    return ranks_.run([&](World& world) {
      Case given{"schedule = \"every(4)\"", task, "", 35, 0, at(world.first())};
      given.save = 10;
      Result result = play_in(world, given);
      if (world.first() == 0) of_first = std::move(result);
    });
  }

  // The step from which each goes on; -1: none.
  Errors agree(std::vector<long>& steps) const {
    steps.assign(static_cast<std::size_t>(ranks_.size()), 0);
    return ranks_.run([&](World& world) {
      const auto common = common_checkpoint(world, at(world.first()));
      steps[static_cast<std::size_t>(world.first())] = common ? common->step : -1;
    });
  }

  // Programs that take 25 batches each; the step at which the run of all ends.
  Errors train_programs(std::vector<long>& steps) const {
    steps.assign(static_cast<std::size_t>(ranks_.size()), 0);
    return ranks_.run([&](World& world) {
      Number number;
      const RunOptions options{.steps = 0, .folder = at(world.first()), .save = 10, .resume = "auto"};
      const Recipe recipe = parse_recipe("schedule = \"every(5)\"");
      const LoopSettings settings{"local", recipe, "tcp", options, Number::layout(), {}};
      ExternalLoop guest(settings, world, number);
      for (int batch = 0; batch < 25; ++batch) {
        if (guest.begin_step({0.1, 1})) guest.end_step();
      }
      steps[static_cast<std::size_t>(world.first())] = guest.end().last.step;
    });
  }

  const tcp::test::Ranks ranks_{3, [](int, tcp::JobSettings& settings) { settings.identity.local_rank = 0; }};
};

TEST_F(OwnDisks, GoOnFromTheNewestCheckpointThatAllHaveSealed) {
  Result whole;
  std::vector<long> steps;
  EXPECT_THAT(agree(steps), testing::Each(""));
  EXPECT_THAT(steps, testing::Each(-1)) << "nobody has any";
  ASSERT_THAT(train(whole), testing::Each(""));
  EXPECT_THAT(agree(steps), testing::Each(""));
  EXPECT_THAT(steps, testing::Each(30));
  fs::remove(saved(1, 30) / "sealed");  // as if killed before it came to that
  EXPECT_THAT(agree(steps), testing::Each(""));
  EXPECT_THAT(steps, testing::Each(20));
  fs::remove_all(at(2));
  EXPECT_THAT(agree(steps),
              testing::Each(testing::HasSubstr("rank 0 has a checkpoint of step 30, and rank 2 has none")));
}

TEST_F(OwnDisks, SayWhereRanksHaveChangedTheirPlaces) {
  Result whole;
  std::vector<long> steps;
  ASSERT_THAT(train(whole), testing::Each(""));
  fs::rename(at(0), at(3));
  for (int rank = 0; rank < 3; ++rank) fs::rename(at(rank + 1), at(rank));
  EXPECT_THAT(agree(steps), testing::Each(testing::HasSubstr("start the ranks where they were")));
}

TEST_F(OwnDisks, LeaveOutACheckpointThatOneCannotWrite) {
  Result whole, disturbed;
  ASSERT_THAT(train(whole), testing::Each(""));
  EXPECT_THAT(whole.summary.info.warnings, testing::IsEmpty());
  for (int rank = 0; rank < 3; ++rank) fs::remove_all(at(rank));
  fs::create_directories(saved(1, 20) / "node-1.tacit" / "in the way");
  ASSERT_THAT(train(disturbed), testing::Each(""));
  EXPECT_EQ(bits(disturbed), bits(whole));
  EXPECT_THAT(disturbed.summary.info.warnings,
              testing::ElementsAre(testing::HasSubstr("no checkpoint of step 20: rank 1 could not write")));
  for (int rank = 0; rank < 3; ++rank) {
    EXPECT_TRUE(fs::exists(saved(rank, 10) / "sealed"));
    EXPECT_FALSE(fs::exists(saved(rank, 20)));
    EXPECT_TRUE(fs::exists(saved(rank, 30) / "sealed"));
  }
}

TEST_F(OwnDisks, ServeProgramsAlike) {
  std::vector<long> first, second;
  ASSERT_THAT(train_programs(first), testing::Each(""));
  ASSERT_TRUE(fs::remove(saved(1, 20) / "sealed"));
  ASSERT_THAT(train_programs(second), testing::Each(""));
  EXPECT_EQ(second[0], first[0] + 10);
}

}  // namespace
}  // namespace tacit::test::own_disks_test
