#include "session/checkpoint.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <filesystem>
#include <fstream>
#include <iterator>

#include "harness.h"
#include "places.h"
#include "refusal.h"
#include "scratch_folder.h"

namespace tacit::test::checkpoint_test {
namespace {

namespace fs = std::filesystem;

constexpr const char* task = "quadratic(dim=20, noise=0.2)";

// Stops node 2 in the middle, resumes, and expects the bits of a run that was never stopped.
void expect_same_bits_after_stopping(const std::string& recipe, const std::string& world) {
  const ScratchFolder folder;
  const std::string at = folder.path() / "run";
  const Result whole = play({recipe, task, world, 90, 20});
  StopFlag stop;
  const auto watch = [&](int rank, Trainer& trainer) {
    if (rank == 2 && trainer.step() >= 20) stop.raise();
  };
  const Result first = play({recipe, task, world, 90, 20, at}, watch, &stop);
  ASSERT_EQ(first.summary.ending, Ending::stopped) << recipe;
  ASSERT_LT(first.summary.last.step, 90) << recipe;
  const Result second = play({recipe, task, world, 90, 20, "", at});
  EXPECT_EQ(bits(second), bits(whole))
      << recipe << " in " << world << " stopped after " << first.summary.last.step;
  EXPECT_EQ(second.mass, whole.mass);
  EXPECT_EQ(second.summary.last.averages, whole.summary.last.averages);
  EXPECT_EQ(second.summary.last.train_loss, whole.summary.last.train_loss);
}

TEST(Checkpoint, LetsARunGoOnWithTheSameBits) {
  for (const std::string recipe :
       {"gradients = \"dense\"\ninner = \"adamw(rate=0.01)\"",
        "topology = \"ring\"\nagree = 4",
        "topology = \"one_peer\"\nschedule = \"every(5)\"\ninner = \"sgd(rate=0.1, momentum=0.9)\"",
        "topology = \"ring\"\nlag = 1\nagree = 4",
        "topology = \"one_peer\"\nlag = 3\nschedule = \"every(8)\"",
        "schedule = \"every(6)\"\nlag = 3",
        "schedule = \"every(20)\"\nlag = 19",
        "topology = \"push(degree=2)\"\nlag = 1\nagree = 4",
        "schedule = \"every(6)\"\nouter = \"slowmo\"\nmomentum = \"reset\"\ninner = \"sgd(rate=0.1, "
        "momentum=0.9)\"",
        "schedule = \"growing(first=3, rounds=6)\"",
        "groups = 2\ntopology = \"ring\"\nagree = 4",
        "gradients = \"topk(density=0.2)\"\ninner = \"sgd(rate=0.1, schedule=cosine)\"",
        "gradients = \"powersgd\"",
        "gradients = \"qsgd\"",
        "gradients = \"two_means\"\nschedule = \"every(7)\"",
        "topology = \"ring\"\ncodec = \"sign\"\npull = 0.2\nagree = 4",
        "topology = \"one_peer\"\ncodec = \"bf16\"\nlag = 2\nagree = 4",
        "schedule = \"every(6)\"\nglobal_codec = \"topk(density=0.2)\"\nlag = 3",
        "schedule = \"every(8)\"\nfragments = 4\nmerge = 0.5\nlag = 2\nglobal_codec = \"int8\"\nouter = "
        "\"nesterov\"",
        "topology = \"ring\"\ncorrect = \"d2\"\npull = 0.5\nagree = 4",
        "topology = \"one_peer\"\ncorrect = \"tracking\"\nschedule = \"every(9)\"",
        "topology = \"one_peer\"\nschedule = \"aga(first=3, warmup=9)\"",
        "schedule = \"variance(first=3)\"",
        "schedule = \"lupa(first=3)\"\nlag = 1",
        "schedule = \"adacomm(first=9)\"",
        "schedule = \"fda(first=2)\"",
        "schedule = \"qsr(alpha=0.2, first=3)\"\ninner = \"sgd(rate=0.1, schedule=cosine(warmup=9))\"",
        "topology = \"pairs\"\ngossip_every = 4\nouter_on = \"gossip\"\nouter = \"heavy_ball\"\nagree = 4",
        "topology = \"pairs\"\ngossip_every = 4\nouter_on = \"gossip\"\nouter = \"velocity\"\nschedule = "
        "\"every(12)\"\nagree = 4"}) {
    expect_same_bits_after_stopping(recipe, "sim(nodes=6)");
    expect_same_bits_after_stopping(recipe, "threads(nodes=6)");
  }
  expect_same_bits_after_stopping("schedule = \"budget\"", "sim(nodes=6)");  // elsewhere clocks decide
}

// Checkpoints change nothing, and each of them leads to the same end.
TEST(Checkpoint, MayBeTakenAtAnyStep) {
  for (const std::string recipe :
       {"topology = \"one_peer\"\nschedule = \"every(5)\"", "topology = \"ring\"\nlag = 1\nagree = 4",
        "topology = \"one_peer\"\nlag = 3\nschedule = \"every(8)\"",
        "topology = \"push(degree=2)\"\nagree = 4"}) {
    const Result whole = play({recipe, task, "sim(nodes=6)", 43, 10});
    for (const long every : {1, 7}) {
      const ScratchFolder folder;
      Case given{recipe, task, "threads(nodes=6)", 43, 10, folder.path()};
      given.save = every;
      const Result saving = play(given);
      EXPECT_EQ(bits(saving), bits(whole)) << recipe << " saved every " << every;
      EXPECT_EQ(saving.summary.last.train_loss, whole.summary.last.train_loss);
      const Result resumed = play({recipe, task, "sim(nodes=6)", 43, 10, "", folder.path()});
      EXPECT_EQ(bits(resumed), bits(whole)) << recipe << " resumed, saved every " << every;
      EXPECT_EQ(resumed.summary.last.train_loss, whole.summary.last.train_loss);
    }
  }
}

// Written in December 2026 by `tacit run --save 17 --steps 40`; it must stay readable, whatever names become.
TEST(Checkpoint, OfAnEarlierProgramIsGoneOnWith) {
  const fs::path kept = source("/tests/golden/checkpoint");
  const std::string recipe = ScratchFolder::read(kept / "recipe.toml");
  const Result whole = play({recipe, task, "sim(nodes=2)", 60, 0});
  const Result gone_on = play({recipe, task, "sim(nodes=2)", 60, 0, "", kept});
  for (std::size_t node = 0; node < 2; ++node) {
    for (std::size_t i = 0; i < whole.parameters[node].size(); ++i)  // other systems round sines otherwise
      EXPECT_NEAR(gone_on.parameters[node][i], whole.parameters[node][i], 1e-4);
  }
}

// Whoever kills a run that does not stop at once finds what it had saved.
TEST(Checkpoint, StaysSealedWhereItsRunIsStopped) {
  const ScratchFolder folder;
  Case given{"schedule = \"every(4)\"", task, "sim(nodes=2)", 50, 10, folder.path()};
  given.save = 10;
  const fs::path seal = checkpoint_at(folder.path(), 10, 2).folder / "sealed";
  bool was_sealed = false, lost = false;
  StopFlag stop;
  const auto watch = [&](int /*rank*/, Trainer& trainer) {
    if (trainer.step() >= 9) stop.raise();
    lost = lost || (was_sealed && !fs::exists(seal));
    was_sealed = was_sealed || fs::exists(seal);
  };
  EXPECT_EQ(play(given, watch, &stop).summary.last.step, 10);
  EXPECT_TRUE(was_sealed);
  EXPECT_FALSE(lost);
}

class StoppedRun : public testing::Test {
 protected:
  void SetUp() override {
    StopFlag stop;
    stop.raise();
    play({recipe_, task, world_, 50, 0, at_}, {}, &stop);
  }

  std::string failure(const Case& resumed) {
    return test::refusal_of([&] { return play(resumed); });
  }
  Case resumed() { return {recipe_, task, world_, 50, 0, "", at_}; }

  ScratchFolder folder_;
  std::string at_ = folder_.path() / "run";
  std::string recipe_ = "schedule = \"every(2)\"", world_ = "sim(nodes=3)";
};

TEST_F(StoppedRun, GoesOnFromTheAverageWithAnotherNumberOfNodes) {
  Case other = resumed();
  other.world = "sim(nodes=4)";
  EXPECT_EQ(failure(other), "nothing was refused");
}

// Where all nodes do the same their number does not matter, so that whatever is forgotten shows.
TEST(Checkpoint, KeepsOptimizersAndScheduleForAnotherNumberOfNodes) {
  const std::string alike = "quadratic(dim=20, spread=0)", inner = "\ninner = \"adamw(rate=0.1)\"";
  for (const std::string recipe :
       {"gradients = \"dense\"", "schedule = \"every(5)\"\nouter = \"nesterov(rate=0.7, momentum=0.9)\"",
        "schedule = \"growing(first=3, rounds=6)\"", "schedule = \"every(7)\"\nouter = \"slowmo\""}) {
    const Result whole = play({recipe + inner, alike, "sim(nodes=2)", 50, 0});
    for (const char* before : {"sim(nodes=1)", "sim(nodes=4)"}) {
      const ScratchFolder folder;
      Case first{recipe + inner, alike, before, 25, 0, folder.path()};
      first.save = 23;
      play(first);
      const Result then = play({recipe + inner, alike, "sim(nodes=2)", 50, 0, "", folder.path()});
      EXPECT_EQ(bits(then), bits(whole)) << recipe << " begun in " << before;
    }
  }
}

TEST_F(StoppedRun, IsRefusedByAnotherTask) {
  Case other = resumed();
  other.task = "quadratic(dim=20, noise=0.3)";
  EXPECT_THAT(failure(other), testing::HasSubstr("a different task"));
  other.recipe += "\ninner = \"sgd(momentum=0.9)\"";
  EXPECT_THAT(failure(other), testing::HasSubstr("a different task"));
}

// The average model, and the momentum where it means the same.
TEST(Checkpoint, GivesAnotherRecipeWhatItStillCanUse) {
  const std::string inner = "\ninner = \"sgd(rate=0.1, momentum=0.9)\"";
  const std::string before = "schedule = \"every(2)\"", now = "topology = \"ring\"\nagree = 4";
  const auto moved = [&](const std::string& was, const std::string& is) {
    const ScratchFolder folder;
    Case first{was, task, "sim(nodes=3)", 20, 0, folder.path()};
    first.save = 10;
    play(first);
    return bits(play({is, task, "sim(nodes=3)", 11, 0, "", folder.path()}));
  };
  const std::string plain = "\ninner = \"sgd(rate=0.1)\"";
  // The first step with an empty momentum is one without.
  EXPECT_NE(moved(before + inner, now + inner), moved(before + inner, now + plain));
  EXPECT_EQ(moved(before + plain, now + inner), moved(before + plain, now + plain));
}

// Each node of `local` has a momentum of its own.
TEST(Checkpoint, LeavesModelsEqualWhereTheyAreToBe) {
  const std::string inner = "\ninner = \"sgd(rate=0.1, momentum=0.9)\"";
  const ScratchFolder folder;
  Case first{"schedule = \"every(5)\"" + inner, task, "sim(nodes=3)", 20, 0, folder.path()};
  first.save = 12;
  play(first);
  const Result then = play({"gradients = \"dense\"" + inner, task, "sim(nodes=3)", 30, 0, "", folder.path()});
  EXPECT_EQ(then.parameters[0], then.parameters[1]);
  EXPECT_EQ(then.parameters[0], then.parameters[2]);
}

TEST_F(StoppedRun, IsRefusedWhereEveryBitOfItsFilesIsNotAsWritten) {
  const fs::path path = find_checkpoint(at_).state(1);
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
  EXPECT_EQ(with(good), "nothing was refused");
}

TEST_F(StoppedRun, IsRefusedByARunOfNoMoreSteps) {
  StopFlag stop;
  play(
      {recipe_, task, world_, 50, 0, at_},
      [&](int, Trainer& t) {
        if (t.step() >= 20) stop.raise();
      },
      &stop);
  Case shorter = resumed();
  shorter.steps = 15;
  EXPECT_THAT(failure(shorter), testing::HasSubstr("increase steps"));
}

TEST_F(StoppedRun, IsRefusedUnlessEveryNodeWroteItsFile) {
  fs::remove(find_checkpoint(at_).folder / "sealed");
  EXPECT_THAT(failure(resumed()), testing::HasSubstr("no complete checkpoint"));
}

}  // namespace
}  // namespace tacit::test::checkpoint_test
