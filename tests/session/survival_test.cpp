// Runs that are killed, and go on.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cstdlib>
#include <sstream>

#include "base/key.h"
#include "places.h"
#include "program.h"
#include "seeds.h"

namespace tacit::survival_test {
namespace {

const std::string length = std::to_string(test::affordable(3000));
const std::vector<std::string> words = {"run", "-n",       "4",    "--steps",  length,       "--sample",
                                        "50",  "--save",   "11",   "--method", "gossip-pga", "--evaluate",
                                        "0",   "--resume", "auto", "--out",    "mine"};

std::string line(const std::vector<std::string>& all) {
  std::string text;
  for (const std::string& word : all) text += " " + word;
  return text;
}

// The steps of all samples.
std::vector<std::string> sampled(const Program& tacit) {
  std::istringstream file(ScratchFolder::read(tacit.folder().path() / "mine/samples.csv"));
  std::vector<std::string> steps;
  for (std::string row; std::getline(file, row);) steps.push_back(row.substr(0, row.find(',')));
  return steps;
}

std::string model(const Program& tacit) {
  return ScratchFolder::read(tacit.folder().path() / "mine/model.safetensors");
}

TEST(Survival, OfTwentyKillsAtAnyMomentLeadsToTheSameModel) {
  const Program quiet;
  ASSERT_EQ(quiet(words).code, 0);
  const Program killed;
  for (std::uint64_t k = 0; k < 20; ++k) {
    const double after_s = 0.02 + 0.1 * Key(5).uniform(k);
    const std::string command = "cd " + killed.folder().path().string() + " && timeout -s KILL " +
                                std::to_string(after_s) + " " + test::tacit_program() + line(words) +
                                " >/dev/null 2>&1";
    if (std::system(command.c_str()) == 0) break;
  }
  const Ran last = killed(words);
  ASSERT_EQ(last.code, 0) << last.err;
  EXPECT_FALSE(model(quiet).empty());
  EXPECT_TRUE(model(killed) == model(quiet));
  EXPECT_EQ(sampled(killed), sampled(quiet));
}

TEST(Survival, KeepsTheNewestCheckpointsOfAJobOfManyProcesses) {
  const Program tacit;
  const Ran ran = tacit({"launch", "-n", "3", "--", test::tacit_program(), "run", "--steps", "60", "--save",
                         "7", "--keep", "3", "--out", "mine"});
  ASSERT_EQ(ran.code, 0) << ran.err;
  std::vector<std::string> left;
  for (const auto& entry : std::filesystem::directory_iterator(tacit.folder().path() / "mine/checkpoints")) {
    left.push_back(entry.path().filename());
  }
  EXPECT_THAT(left, testing::UnorderedElementsAre("latest", "step-42", "step-49", "step-56"));
}

// As one does where the newest is damaged.
TEST(Survival, GoesOnInPlaceFromAnOlderCheckpoint) {
  const Program tacit;
  const std::vector<std::string> begun = {"run", "-n", "2", "--steps", "40", "--save", "10", "--out", "mine"};
  ASSERT_EQ(tacit(begun).code, 0);
  const std::string whole = model(tacit);
  const std::filesystem::path newest = tacit.folder().path() / "mine/checkpoints/step-30";
  std::filesystem::resize_file(newest / "node-1.tacit", 100);
  std::vector<std::string> again = begun;
  again.insert(again.end(), {"--resume", "mine"});
  EXPECT_THAT(tacit(again).err, testing::HasSubstr("the checkpoint before it is mine/checkpoints/step-20"));
  again.back() = "mine/checkpoints/step-20";
  const Ran ran = tacit(again);
  EXPECT_EQ(ran.code, 0) << ran.err;
  EXPECT_TRUE(model(tacit) == whole);
}

// Each may have been deleted, or never have been written.
TEST(Survival, GoesOnWithoutAFileThatItCanBeginAgain) {
  const Program tacit;
  const std::filesystem::path mine = tacit.folder().path() / "mine";
  std::vector<std::string> run = {"run",  "-n",       "2",    "--save",  "10", "--out",
                                  "mine", "--resume", "auto", "--steps", ""};
  long steps = 20;
  for (const std::string missing : {"samples.csv", "run.jsonl", "checkpoints/latest", "model.safetensors"}) {
    run.back() = std::to_string(steps += 20);
    ASSERT_EQ(tacit(run).code, 0);
    EXPECT_TRUE(std::filesystem::remove(mine / missing)) << missing;
    run.back() = std::to_string(steps += 20);
    const Ran ran = tacit(run);
    EXPECT_EQ(ran.code, 0) << missing << ": " << ran.err;
    EXPECT_TRUE(std::filesystem::exists(mine / missing)) << missing;
  }
}

// A limit on files stands for a full disk.
TEST(Survival, OfADiskWithoutRoomForCheckpoints) {
  const Program tacit;
  const std::string command =
      "cd " + tacit.folder().path().string() + " && trap '' XFSZ && ulimit -f 16 && " +
      test::tacit_program() +
      " run -n 2 --task 'quadratic(dim=10000)' --steps 40 --save 10 --out mine 2>said";
  EXPECT_NE(std::system(("bash -c \"" + command + "\"").c_str()), 0) << "the model at the end has no room";
  const std::string said = ScratchFolder::read(tacit.folder().path() / "said");
  EXPECT_THAT(said, testing::HasSubstr("no checkpoint of step 10"));
  EXPECT_THAT(said, testing::HasSubstr("no checkpoint of step 30"));
}

TEST(Survival, NeverBeginsAnewWhereARunCouldGoOn) {
  const Program tacit;
  ASSERT_EQ(tacit({"run", "-n", "2", "--steps", "40", "--save", "10", "--out", "mine"}).code, 0);
  std::filesystem::remove(tacit.folder().path() / "mine/run.jsonl");  // as if it had been killed
  const Ran again = tacit({"run", "-n", "2", "--steps", "40", "--out", "mine"});
  EXPECT_EQ(again.code, 2);
  EXPECT_THAT(again.err, testing::HasSubstr("--resume auto"));
}

TEST(Trained, ModelsAreEvaluatedAndExported) {
  const Program tacit;
  const Ran ran = tacit({"run", "-n", "2", "--steps", "40", "--out", "mine", "--json"});
  ASSERT_EQ(ran.code, 0) << ran.err;
  EXPECT_EQ(tacit({"export", "mine", "mine.safetensors"}).code, 0);
  EXPECT_THAT(tacit({"export", "mine", "mine.safetensors"}).err, testing::HasSubstr("--force"));
  EXPECT_THAT(tacit({"evaluate", "mine.safetensors"}).err, testing::HasSubstr("--task"));
  const std::string judged = tacit({"evaluate", "mine", "--json"}).out;
  EXPECT_EQ(tacit({"evaluate", "mine.safetensors", "--task", "mlp", "--json"}).out, judged);
  const Ran next = tacit({"run", "-n", "2", "--steps", "1", "--init", "mine.safetensors", "--out", "next"});
  EXPECT_EQ(next.code, 0) << next.err;
  EXPECT_THAT(tacit({"run", "--task", "mlp(hidden=5)", "--init", "mine.safetensors"}).err,
              testing::HasSubstr("has 2048 numbers where this model has 160"));
}

}  // namespace
}  // namespace tacit::survival_test
