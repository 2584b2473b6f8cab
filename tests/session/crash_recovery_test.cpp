// Tests resuming runs that were killed.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cstdlib>
#include <sstream>

#include "base/key.h"
#include "paths.h"
#include "process.h"
#include "seeds.h"

namespace tacit::survival_test {
namespace {

const std::string length = std::to_string(test::scaled_for_sanitizers(3000));
const std::vector<std::string> args = {
    "run", "-n",           "4",    "--steps",  length,       "--log-every",
    "50",  "--save-every", "11",   "--method", "gossip-pga", "--eval-every",
    "0",   "--resume",     "auto", "--out",    "out"};

std::string line(const std::vector<std::string>& all) {
  std::string text;
  for (const std::string& word : all) text += " " + word;
  return text;
}

// Returns the steps of all logged records.
std::vector<std::string> logged_steps(const Program& tacit) {
  std::istringstream file(TempDirectory::read(tacit.directory().path() / "out/metrics.csv"));
  std::vector<std::string> steps;
  for (std::string row; std::getline(file, row);) steps.push_back(row.substr(0, row.find(',')));
  return steps;
}

std::string model(const Program& tacit) {
  return TempDirectory::read(tacit.directory().path() / "out/model.safetensors");
}

TEST(CrashRecovery, TwentyRandomKillsGiveIdenticalModel) {
  const Program undisturbed;
  ASSERT_EQ(undisturbed(args).code, 0);
  const Program killed;
  for (std::uint64_t k = 0; k < 20; ++k) {
    const double after_s = 0.02 + 0.1 * Key(5).uniform(k);
    const std::string command = "cd " + killed.directory().path().string() + " && timeout -s KILL " +
                                std::to_string(after_s) + " " + test::tacit_program() + line(args) +
                                " >/dev/null 2>&1";
    if (std::system(command.c_str()) == 0) break;
  }
  const ProcessResult last = killed(args);
  ASSERT_EQ(last.code, 0) << last.err;
  EXPECT_FALSE(model(undisturbed).empty());
  EXPECT_TRUE(model(killed) == model(undisturbed));
  EXPECT_EQ(logged_steps(killed), logged_steps(undisturbed));
}

TEST(CrashRecovery, KeepsNewestCheckpointsInMultiprocessJob) {
  const Program tacit;
  const ProcessResult result =
      tacit({"launch", "--nproc-per-node", "3", "--no-python", test::tacit_program(), "run", "--steps", "60",
             "--save-every", "7", "--keep-checkpoints", "3", "--out", "out"});
  ASSERT_EQ(result.code, 0) << result.err;
  std::vector<std::string> left;
  for (const auto& entry :
       std::filesystem::directory_iterator(tacit.directory().path() / "out/checkpoints")) {
    left.push_back(entry.path().filename());
  }
  EXPECT_THAT(left, testing::UnorderedElementsAre("latest", "step-42", "step-49", "step-56"));
}

// This is how a user recovers from a corrupt newest checkpoint.
TEST(CrashRecovery, ResumesInPlaceFromOlderCheckpoint) {
  const Program tacit;
  const std::vector<std::string> first_run = {"run",          "-n", "2",     "--steps", "40",
                                              "--save-every", "10", "--out", "out"};
  ASSERT_EQ(tacit(first_run).code, 0);
  const std::string expected = model(tacit);
  const std::filesystem::path newest = tacit.directory().path() / "out/checkpoints/step-30";
  std::filesystem::resize_file(newest / "node-1.tacit", 100);
  std::vector<std::string> again = first_run;
  again.insert(again.end(), {"--resume", "out"});
  EXPECT_THAT(tacit(again).err, testing::HasSubstr("the checkpoint before it is out/checkpoints/step-20"));
  again.back() = "out/checkpoints/step-20";
  const ProcessResult result = tacit(again);
  EXPECT_EQ(result.code, 0) << result.err;
  EXPECT_TRUE(model(tacit) == expected);
}

// Any of these files may have been deleted or never written.
TEST(CrashRecovery, RecreatesMissingOutputFiles) {
  const Program tacit;
  const std::filesystem::path output = tacit.directory().path() / "out";
  std::vector<std::string> run = {"run", "-n",       "2",    "--save-every", "10", "--out",
                                  "out", "--resume", "auto", "--steps",      ""};
  long steps = 20;
  for (const std::string missing : {"metrics.csv", "run.jsonl", "checkpoints/latest", "model.safetensors"}) {
    run.back() = std::to_string(steps += 20);
    ASSERT_EQ(tacit(run).code, 0);
    EXPECT_TRUE(std::filesystem::remove(output / missing)) << missing;
    run.back() = std::to_string(steps += 20);
    const ProcessResult result = tacit(run);
    EXPECT_EQ(result.code, 0) << missing << ": " << result.err;
    EXPECT_TRUE(std::filesystem::exists(output / missing)) << missing;
  }
}

// A file size limit simulates a full disk.
TEST(CrashRecovery, ContinuesWhenCheckpointsCannotBeWritten) {
  const Program tacit;
  const std::string command =
      "cd " + tacit.directory().path().string() + " && trap '' XFSZ && ulimit -f 16 && " +
      test::tacit_program() +
      " run -n 2 --task 'quadratic(dim=10000)' --steps 40 --save-every 10 --out out 2>stderr.txt";
  EXPECT_NE(std::system(("bash -c \"" + command + "\"").c_str()), 0) << "the final model does not fit";
  const std::string errors = TempDirectory::read(tacit.directory().path() / "stderr.txt");
  EXPECT_THAT(errors, testing::HasSubstr("no checkpoint of step 10"));
  EXPECT_THAT(errors, testing::HasSubstr("no checkpoint of step 30"));
}

TEST(CrashRecovery, DoesNotOverwriteResumableRun) {
  const Program tacit;
  ASSERT_EQ(tacit({"run", "-n", "2", "--steps", "40", "--save-every", "10", "--out", "out"}).code, 0);
  std::filesystem::remove(tacit.directory().path() / "out/run.jsonl");  // as if it had been killed
  const ProcessResult again = tacit({"run", "-n", "2", "--steps", "40", "--out", "out"});
  EXPECT_EQ(again.code, 2);
  EXPECT_THAT(again.err, testing::HasSubstr("--resume auto"));
}

TEST(TrainedModel, CanBeEvaluatedAndExported) {
  const Program tacit;
  const ProcessResult result = tacit({"run", "-n", "2", "--steps", "40", "--out", "out", "--json"});
  ASSERT_EQ(result.code, 0) << result.err;
  EXPECT_EQ(tacit({"export", "out", "out.safetensors"}).code, 0);
  EXPECT_THAT(tacit({"export", "out", "out.safetensors"}).err, testing::HasSubstr("--force"));
  EXPECT_THAT(tacit({"evaluate", "out.safetensors"}).err, testing::HasSubstr("--task"));
  const std::string evaluation = tacit({"evaluate", "out", "--json"}).out;
  EXPECT_EQ(tacit({"evaluate", "out.safetensors", "--task", "mlp", "--json"}).out, evaluation);
  const ProcessResult next =
      tacit({"run", "-n", "2", "--steps", "1", "--init", "out.safetensors", "--out", "next"});
  EXPECT_EQ(next.code, 0) << next.err;
  EXPECT_THAT(tacit({"run", "--task", "mlp(hidden=5)", "--init", "out.safetensors"}).err,
              testing::HasSubstr("has 2048 elements, but this model expects 160"));
}

}  // namespace
}  // namespace tacit::survival_test
