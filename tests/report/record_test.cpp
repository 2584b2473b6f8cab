#include "report/record.h"

#include <gtest/gtest.h>

#include <cmath>
#include <fstream>

#include "base/error.h"
#include "scratch_folder.h"

namespace tacit::record_test {
namespace {

constexpr const char* begun =
    R"({"type":"run","format_version":2,"method":"local","task":"mlp","backend":"sim","nodes":4,"steps":100})"
    "\n";

std::string sample(int step, double loss) {
  return "{\"type\":\"metrics\",\"step\":" + std::to_string(step) + ",\"val/loss\":" + std::to_string(loss) +
         "}\n";
}

Record read(const ScratchFolder& folder) {
  RunFile file(folder.path());
  file.read_on();
  return file.record();
}

TEST(RunLogReader, ReadsAppendedRecords) {
  const ScratchFolder folder;
  const auto path = folder.write("run.jsonl.partial", begun + sample(10, 0.5));
  RunFile file(folder.path());
  EXPECT_TRUE(file.read_on());
  EXPECT_FALSE(file.read_on());
  std::ofstream(path, std::ios::app) << sample(20, 0.25) << R"({"type":"metrics","st)";
  EXPECT_TRUE(file.read_on());
  EXPECT_EQ(file.record().column("val/loss"), (std::vector<double>{0.5, 0.25}));
  EXPECT_NE(file.record().caveat().find("is incomplete"), std::string::npos);
  std::ofstream(path, std::ios::app) << R"(ep":30})"
                                     << "\n"
                                     << R"({"type":"summary","stop_reason":"finished"})"
                                     << "\n";
  std::filesystem::rename(path, folder.path() / "run.jsonl");
  EXPECT_TRUE(file.read_on());
  EXPECT_EQ(file.record().last("step"), 30);
  EXPECT_EQ(file.record().caveat(), "");
}

TEST(RunLogReader, RestartsWhenFileIsRewritten) {
  const ScratchFolder folder;
  folder.write("run.jsonl.partial", begun + sample(10, 0.5) + sample(20, 0.5));
  RunFile file(folder.path());
  file.read_on();
  folder.write("run.jsonl.partial", begun + sample(5, 0.75));
  file.read_on();
  EXPECT_EQ(file.record().column("step"), std::vector<double>{5});
  folder.write("run.jsonl.partial",
               begun + sample(6, 0.5) + sample(7, 0.5) + sample(8, 0.5));  // longer than before
  file.read_on();
  EXPECT_EQ(file.record().column("step"), (std::vector<double>{6, 7, 8}));
  EXPECT_EQ(file.record().unreadable, 0);
}

TEST(RunLogReader, PrefersCompleteFileToEmptyPartialFile) {
  const ScratchFolder folder;
  folder.write("run.jsonl", begun + sample(10, 0.5));
  folder.write("run.jsonl.partial", "");
  EXPECT_EQ(read(folder).last("step"), 10);
}

TEST(RunLogReader, WarnsAboutTruncatedLog) {
  const ScratchFolder folder;
  folder.write("run.jsonl", begun + sample(10, 0.5) + R"({"type":"metrics","step":20,"val)");
  const std::string caveat = read(folder).caveat();
  EXPECT_NE(caveat.find("is incomplete at step 10 of 100"), std::string::npos) << caveat;
  EXPECT_NE(caveat.find("1 malformed line in its log was skipped"), std::string::npos) << caveat;
}

TEST(RunLogReader, TreatsWrongTypesAsMissing) {
  const ScratchFolder folder;
  folder.write(
      "run.jsonl",
      "{\"type\":\"run\",\"format_version\":2,\"method\":[1],\"nodes\":\"many\",\"steps\":1e300,\"recipe\":7," "\"host\":[],\"warnings\":{}}\nnull\n[]\n7\n{\"type\":{}}\n" "{\"type\":\"metrics\",\"step\":\"x\",\"val/loss\":null}\n" "{\"type\":\"rank_stats\",\"steps\":[1,\"x\"],\"compute_seconds\":{\"a\":1}}\n{\"type\":\"period\"}\n");
  const Record record = read(folder);
  EXPECT_EQ(record.nodes, 1);
  EXPECT_TRUE(std::isnan(record.last("val/loss")));
  EXPECT_EQ(record.unreadable, 4);
}

TEST(RunLogReader, RejectsOtherFormatVersions) {
  for (const std::string header : {R"({"type":"run"})", R"({"type":"run","format_version":3})"}) {
    const ScratchFolder folder;
    folder.write("run.jsonl", header + "\n" + sample(10, 0.5));
    RunFile file(folder.path());
    EXPECT_THROW(file.read_on(), Error) << header;
    EXPECT_THROW(file.read_on(), Error) << "the error must persist";
  }
}

TEST(RunLogReader, TruncatesLongNames) {
  const ScratchFolder folder;
  folder.write("run.jsonl", "{\"type\":\"run\",\"format_version\":2,\"method\":\"" + std::string(10'000'000, 'x') + "\"}\n");
  EXPECT_LT(read(folder).method.size(), 300U);
}

TEST(RunDirectories, AreFoundRecursively) {
  const ScratchFolder folder;
  for (const char* name : {"b", "a"}) {
    std::filesystem::create_directories(folder.path() / name / "seed-0");
    folder.write(std::string(name) + "/seed-0/run.jsonl", "");
  }
  const auto found = run_folders({folder.path().string()});
  ASSERT_EQ(found.size(), 2U);
  EXPECT_EQ(found.front(), folder.path() / "a" / "seed-0");
  EXPECT_EQ(run_folders({(folder.path() / "b/seed-0/run.jsonl").string()}).front(),
            folder.path() / "b" / "seed-0");
  EXPECT_EQ(run_folders({folder.path().string(), (folder.path() / "b/").string()}).size(), 2U);
  EXPECT_THROW(run_folders({(folder.path() / "c").string()}), Error);
}

}  // namespace
}  // namespace tacit::record_test
