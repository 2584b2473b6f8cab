// Tests resuming runs that were killed.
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
                                        "0",   "--resume", "auto", "--out",    "out"};

std::string line(const std::vector<std::string>& all) {
  std::string text;
  for (const std::string& word : all) text += " " + word;
  return text;
}

// Returns the steps of all logged records.
std::vector<std::string> sampled(const Program& tacit) {
  std::istringstream file(ScratchFolder::read(tacit.folder().path() / "out/metrics.csv"));
  std::vector<std::string> steps;
  for (std::string row; std::getline(file, row);) steps.push_back(row.substr(0, row.find(',')));
  return steps;
}

std::string model(const Program& tacit) {
  return ScratchFolder::read(tacit.folder().path() / "out/model.safetensors");
}

TEST(CrashRecovery, TwentyRandomKillsGiveIdenticalModel) {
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

TEST(CrashRecovery, KeepsNewestCheckpointsInMultiprocessJob) {
  const Program tacit;
  const Ran ran = tacit({"launch", "-n", "3", "--", test::tacit_program(), "run", "--steps", "60", "--save",
                         "7", "--keep", "3", "--out", "out"});
  ASSERT_EQ(ran.code, 0) << ran.err;
  std::vector<std::string> left;
  for (const auto& entry : std::filesystem::directory_iterator(tacit.folder().path() / "out/checkpoints")) {
    left.push_back(entry.path().filename());
  }
  EXPECT_THAT(left, testing::UnorderedElementsAre("latest", "step-42", "step-49", "step-56"));
}

// This is how a user recovers from a corrupt newest checkpoint.
TEST(CrashRecovery, ResumesInPlaceFromOlderCheckpoint) {
  const Program tacit;
  const std::vector<std::string> begun = {"run", "-n", "2", "--steps", "40", "--save", "10", "--out", "out"};
  ASSERT_EQ(tacit(begun).code, 0);
  const std::string whole = model(tacit);
  const std::filesystem::path newest = tacit.folder().path() / "out/checkpoints/step-30";
  std::filesystem::resize_file(newest / "node-1.tacit", 100);
  std::vector<std::string> again = begun;
  again.insert(again.end(), {"--resume", "out"});
  EXPECT_THAT(tacit(again).err, testing::HasSubstr("the checkpoint before it is out/checkpoints/step-20"));
  again.back() = "out/checkpoints/step-20";
  const Ran ran = tacit(again);
  EXPECT_EQ(ran.code, 0) << ran.err;
  EXPECT_TRUE(model(tacit) == whole);
}

// Any of these files may have been deleted or never written.
TEST(CrashRecovery, RecreatesMissingOutputFiles) {
  const Program tacit;
  const std::filesystem::path mine = tacit.folder().path() / "out";
  std::vector<std::string> run = {"run",  "-n",       "2",    "--save",  "10", "--out",
                                  "out", "--resume", "auto", "--steps", ""};
  long steps = 20;
  for (const std::string missing : {"metrics.csv", "run.jsonl", "checkpoints/latest", "model.safetensors"}) {
    run.back() = std::to_string(steps += 20);
    ASSERT_EQ(tacit(run).code, 0);
    EXPECT_TRUE(std::filesystem::remove(mine / missing)) << missing;
    run.back() = std::to_string(steps += 20);
    const Ran ran = tacit(run);
    EXPECT_EQ(ran.code, 0) << missing << ": " << ran.err;
    EXPECT_TRUE(std::filesystem::exists(mine / missing)) << missing;
  }
}

// A file size limit simulates a full disk.
TEST(CrashRecovery, ContinuesWhenCheckpointsCannotBeWritten) {
  const Program tacit;
  const std::string command =
      "cd " + tacit.folder().path().string() + " && trap '' XFSZ && ulimit -f 16 && " +
      test::tacit_program() +
      " run -n 2 --task 'quadratic(dim=10000)' --steps 40 --save 10 --out out 2>stderr.txt";
  EXPECT_NE(std::system(("bash -c \"" + command + "\"").c_str()), 0) << "the final model does not fit";
  const std::string said = ScratchFolder::read(tacit.folder().path() / "stderr.txt");
  EXPECT_THAT(said, testing::HasSubstr("no checkpoint of step 10"));
  EXPECT_THAT(said, testing::HasSubstr("no checkpoint of step 30"));
}

TEST(CrashRecovery, DoesNotOverwriteResumableRun) {
  const Program tacit;
  ASSERT_EQ(tacit({"run", "-n", "2", "--steps", "40", "--save", "10", "--out", "out"}).code, 0);
  std::filesystem::remove(tacit.folder().path() / "out/run.jsonl");  // as if it had been killed
  const Ran again = tacit({"run", "-n", "2", "--steps", "40", "--out", "out"});
  EXPECT_EQ(again.code, 2);
  EXPECT_THAT(again.err, testing::HasSubstr("--resume auto"));
}

TEST(TrainedModel, CanBeEvaluatedAndExported) {
  const Program tacit;
  const Ran ran = tacit({"run", "-n", "2", "--steps", "40", "--out", "out", "--json"});
  ASSERT_EQ(ran.code, 0) << ran.err;
  EXPECT_EQ(tacit({"export", "out", "out.safetensors"}).code, 0);
  EXPECT_THAT(tacit({"export", "out", "out.safetensors"}).err, testing::HasSubstr("--force"));
  EXPECT_THAT(tacit({"evaluate", "out.safetensors"}).err, testing::HasSubstr("--task"));
  const std::string judged = tacit({"evaluate", "out", "--json"}).out;
  EXPECT_EQ(tacit({"evaluate", "out.safetensors", "--task", "mlp", "--json"}).out, judged);
  const Ran next = tacit({"run", "-n", "2", "--steps", "1", "--init", "out.safetensors", "--out", "next"});
  EXPECT_EQ(next.code, 0) << next.err;
  EXPECT_THAT(tacit({"run", "--task", "mlp(hidden=5)", "--init", "out.safetensors"}).err,
              testing::HasSubstr("has 2048 elements, but this model expects 160"));
}

}  // namespace
}  // namespace tacit::survival_test
