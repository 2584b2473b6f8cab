#include "report/run_log.h"

#include <gtest/gtest.h>

#include <cmath>
#include <fstream>

#include "base/error.h"
#include "temp_directory.h"

namespace tacit::record_test {
namespace {

constexpr const char* header =
    R"({"type":"run","format_version":2,"method":"local","task":"mlp","backend":"sim","nodes":4,"steps":100})"
    "\n";

std::string metrics_line(int step, double loss) {
  return "{\"type\":\"metrics\",\"step\":" + std::to_string(step) + ",\"val/loss\":" + std::to_string(loss) +
         "}\n";
}

RunLog read(const TempDirectory& directory) {
  RunLogReader file(directory.path());
  file.read_new_records();
  return file.log();
}

TEST(RunLogReader, ReadsAppendedRecords) {
  const TempDirectory directory;
  const auto path = directory.write("run.jsonl.partial", header + metrics_line(10, 0.5));
  RunLogReader file(directory.path());
  EXPECT_TRUE(file.read_new_records());
  EXPECT_FALSE(file.read_new_records());
  std::ofstream(path, std::ios::app) << metrics_line(20, 0.25) << R"({"type":"metrics","st)";
  EXPECT_TRUE(file.read_new_records());
  EXPECT_EQ(file.log().column("val/loss"), (std::vector<double>{0.5, 0.25}));
  EXPECT_NE(file.log().caveat().find("is incomplete"), std::string::npos);
  std::ofstream(path, std::ios::app) << R"(ep":30})"
                                     << "\n"
                                     << R"({"type":"summary","stop_reason":"finished"})"
                                     << "\n";
  std::filesystem::rename(path, directory.path() / "run.jsonl");
  EXPECT_TRUE(file.read_new_records());
  EXPECT_EQ(file.log().last("step"), 30);
  EXPECT_EQ(file.log().caveat(), "");
}

TEST(RunLogReader, RestartsWhenFileIsRewritten) {
  const TempDirectory directory;
  directory.write("run.jsonl.partial", header + metrics_line(10, 0.5) + metrics_line(20, 0.5));
  RunLogReader file(directory.path());
  file.read_new_records();
  directory.write("run.jsonl.partial", header + metrics_line(5, 0.75));
  file.read_new_records();
  EXPECT_EQ(file.log().column("step"), std::vector<double>{5});
  directory.write("run.jsonl.partial", header + metrics_line(6, 0.5) + metrics_line(7, 0.5) +
                                           metrics_line(8, 0.5));  // longer than before
  file.read_new_records();
  EXPECT_EQ(file.log().column("step"), (std::vector<double>{6, 7, 8}));
  EXPECT_EQ(file.log().malformed_lines, 0);
}

TEST(RunLogReader, PrefersCompleteFileToEmptyPartialFile) {
  const TempDirectory directory;
  directory.write("run.jsonl", header + metrics_line(10, 0.5));
  directory.write("run.jsonl.partial", "");
  EXPECT_EQ(read(directory).last("step"), 10);
}

TEST(RunLogReader, WarnsAboutTruncatedLog) {
  const TempDirectory directory;
  directory.write("run.jsonl", header + metrics_line(10, 0.5) + R"({"type":"metrics","step":20,"val)");
  const std::string caveat = read(directory).caveat();
  EXPECT_NE(caveat.find("is incomplete at step 10 of 100"), std::string::npos) << caveat;
  EXPECT_NE(caveat.find("1 malformed line in its log was skipped"), std::string::npos) << caveat;
}

TEST(RunLogReader, TreatsWrongTypesAsMissing) {
  const TempDirectory directory;
  directory.write(
      "run.jsonl",
      "{\"type\":\"run\",\"format_version\":2,\"method\":[1],\"nodes\":\"many\",\"steps\":1e300,\"recipe\":7,"
      "\"host\":[],\"warnings\":{}}\nnull\n[]\n7\n{\"type\":{}}\n"
      "{\"type\":\"metrics\",\"step\":\"x\",\"val/loss\":null}\n"
      "{\"type\":\"rank_stats\",\"steps\":[1,\"x\"],\"compute_seconds\":{\"a\":1}}\n{\"type\":\"period\"}\n");
  const RunLog record = read(directory);
  EXPECT_EQ(record.nodes, 1);
  EXPECT_TRUE(std::isnan(record.last("val/loss")));
  EXPECT_EQ(record.malformed_lines, 4);
}

TEST(RunLogReader, RejectsOtherFormatVersions) {
  for (const std::string line : {R"({"type":"run"})", R"({"type":"run","format_version":3})"}) {
    const TempDirectory directory;
    directory.write("run.jsonl", line + "\n" + metrics_line(10, 0.5));
    RunLogReader file(directory.path());
    EXPECT_THROW(file.read_new_records(), RuntimeError) << line;
    EXPECT_THROW(file.read_new_records(), RuntimeError) << "the error must persist";
  }
}

TEST(RunLogReader, TruncatesLongNames) {
  const TempDirectory directory;
  directory.write("run.jsonl", "{\"type\":\"run\",\"format_version\":2,\"method\":\"" +
                                   std::string(10'000'000, 'x') + "\"}\n");
  EXPECT_LT(read(directory).method.size(), 300U);
}

TEST(RunDirectories, AreFoundRecursively) {
  const TempDirectory directory;
  for (const char* name : {"b", "a"}) {
    std::filesystem::create_directories(directory.path() / name / "seed-0");
    directory.write(std::string(name) + "/seed-0/run.jsonl", "");
  }
  const auto found = find_run_directories({directory.path().string()});
  ASSERT_EQ(found.size(), 2U);
  EXPECT_EQ(found.front(), directory.path() / "a" / "seed-0");
  EXPECT_EQ(find_run_directories({(directory.path() / "b/seed-0/run.jsonl").string()}).front(),
            directory.path() / "b" / "seed-0");
  EXPECT_EQ(find_run_directories({directory.path().string(), (directory.path() / "b/").string()}).size(), 2U);
  EXPECT_THROW(find_run_directories({(directory.path() / "c").string()}), RuntimeError);
}

}  // namespace
}  // namespace tacit::record_test
