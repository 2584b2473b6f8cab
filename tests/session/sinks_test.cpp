#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <sys/resource.h>

#include <csignal>
#include <cstdio>
#include <nlohmann/json.hpp>
#include <sstream>

#include "base/error.h"
#include "files/run_directory.h"
#include "runner/checkpoint.h"
#include "runner/progress.h"
#include "runner/run.h"
#include "temp_directory.h"

namespace tacit::sinks_test {
namespace {

Summary short_run(Sink& sink) {
  Summary summary;
  summary.info.name = "local";
  summary.info.steps = 100;
  sink.on_start(summary.info);
  for (long step = 0; step <= 100; step += 5) {
    LogRecord record;
    record.step = step;
    record.loss = 1.0 / static_cast<double>(1 + step);
    sink.on_metrics(record);
    summary.last = record;
  }
  sink.on_finish(summary);
  return summary;
}

std::vector<std::string> lines(const std::string& text) {
  std::istringstream stream(text);
  std::vector<std::string> result;
  for (std::string line; std::getline(stream, line);) result.push_back(line);
  return result;
}

std::string read_from_start(std::FILE* file) {
  std::rewind(file);
  char text[8192] = {};
  return {text, std::fread(text, 1, sizeof text, file)};
}

TEST(JsonlSink, ContainsRunMetricsAndSummary) {
  const TempDirectory directory;
  RunDirectory sink(directory.path());
  short_run(sink);
  const auto rows = lines(TempDirectory::read(directory.path() / "run.jsonl"));
  ASSERT_EQ(rows.size(), 23U);
  const auto first = nlohmann::json::parse(rows.front());
  EXPECT_EQ(first["type"], "run");
  EXPECT_EQ(first["format_version"], 2);
  EXPECT_EQ(first["recipe"]["schedule"], "never");
  EXPECT_EQ(print(parse_recipe(first["recipe_toml"].get<std::string>())), print(Recipe{}));
  EXPECT_GE(first["host"]["cores"], 1);
  const auto last = nlohmann::json::parse(rows.back());
  EXPECT_EQ(last["type"], "summary");
  EXPECT_EQ(last["stop_reason"], "finished");
  EXPECT_EQ(last["last"]["step"], 100);
}

TEST(JsonlSink, ResumeRejectsOlderFormatVersion) {
  const TempDirectory directory;
  directory.write("run.jsonl", "{\"type\":\"run\"}\n");
  EXPECT_THAT([&] { const RunDirectory resumed(directory.path(), 10); },
              testing::ThrowsMessage<RuntimeError>(testing::HasSubstr("format version 1")));
  EXPECT_TRUE(std::filesystem::exists(directory.path() / "run.jsonl"));
}

TEST(JsonlSink, OmitsUnmeasuredValues) {
  const TempDirectory directory;
  RunDirectory sink(directory.path());
  short_run(sink);
  const auto sample = nlohmann::json::parse(lines(TempDirectory::read(directory.path() / "run.jsonl"))[1]);
  EXPECT_EQ(sample["type"], "metrics");
  EXPECT_TRUE(sample.contains("val/loss"));
  EXPECT_FALSE(sample.contains("val/accuracy"));
}

TEST(JsonlSink, RecordsPeriodChanges) {
  const TempDirectory directory;
  RunDirectory sink(directory.path());
  sink.on_start({});
  sink.on_period_change({372, 4, 7, "loss ratio", 0.31});
  sink.on_finish({});
  const auto rows = lines(TempDirectory::read(directory.path() / "run.jsonl"));
  EXPECT_EQ(rows.at(1), R"({"type":"period","step":372,"from":4,"to":7,"reason":"loss ratio","value":0.31})");
}

TEST(JsonlSink, KeepsPartialSuffixUntilFinished) {
  const TempDirectory directory;
  {
    RunDirectory sink(directory.path());
    sink.on_start({});
  }
  EXPECT_FALSE(std::filesystem::exists(directory.path() / "run.jsonl"));
  EXPECT_TRUE(std::filesystem::exists(directory.path() / "run.jsonl.partial"));
}

TEST(CsvSink, HasOneRowPerRecordWithUnmeasuredCellsEmpty) {
  const TempDirectory directory;
  RunDirectory sink(directory.path());
  short_run(sink);
  const auto rows = lines(TempDirectory::read(directory.path() / "metrics.csv"));
  ASSERT_EQ(rows.size(), 22U);
  EXPECT_EQ(rows[0].substr(0, 21), "step,epoch,lr,time_s,");
  EXPECT_EQ(rows[1].substr(0, 9), "0,,,0,,1,");
  EXPECT_FALSE(std::filesystem::exists(directory.path() / "metrics.csv.partial"));
}

TEST(Sinks, RejectMissingDirectoryBeforeTraining) {
  EXPECT_THROW(RunDirectory("/nonexistent/folder"), RuntimeError);
}

// Simulates a full disk for its lifetime.
class FileSizeLimit {
 public:
  explicit FileSizeLimit(rlim_t bytes) : handler_(std::signal(SIGXFSZ, SIG_IGN)) {
    getrlimit(RLIMIT_FSIZE, &original_);
    const rlimit small{bytes, original_.rlim_max};
    setrlimit(RLIMIT_FSIZE, &small);
  }
  ~FileSizeLimit() {
    setrlimit(RLIMIT_FSIZE, &original_);
    std::signal(SIGXFSZ, handler_);
  }
  FileSizeLimit(const FileSizeLimit&) = delete;
  FileSizeLimit& operator=(const FileSizeLimit&) = delete;

 private:
  void (*handler_)(int);
  rlimit original_{};
};

TEST(Sinks, CatchUpAfterDiskWasFull) {
  const TempDirectory directory;
  RunDirectory files(directory.path());
  files.on_start({});
  int failures = 0;
  {
    const FileSizeLimit disk(2000);
    for (long step = 1; step <= 50; ++step) {
      try {
        files.on_metrics({.step = step, .loss = 0.5});
      } catch (const WriteError&) {
        ++failures;
      }
    }
  }
  EXPECT_GT(failures, 20);
  files.on_finish({});
  const auto rows = lines(TempDirectory::read(directory.path() / "metrics.csv"));
  ASSERT_EQ(rows.size(), 51U);
  for (std::size_t step = 1; step <= 50; ++step)
    EXPECT_TRUE(rows[step].starts_with(fmt::format("{},", step)));
  for (const std::string& line : lines(TempDirectory::read(directory.path() / "run.jsonl")))
    EXPECT_TRUE(nlohmann::json::accept(line)) << line;
}

TEST(Sinks, WriteErrorOnFinishIsOnlyAWarning) {
  struct Full final : Sink {
    void on_metrics(const LogRecord& /*sample*/) override {}
    void on_finish(const Summary& /*summary*/) override { throw WriteError("disk full"); }
  } full;
  const Workload workload = make_workload("quadratic(dim=3)", "sim(nodes=2)", {}, 1);
  Sink* const sinks[] = {&full};
  RunOptions options;
  options.steps = 5;
  const Summary summary =
      tacit::TaskRun(workload, "local", load_recipe("local"), options).train(sinks, StopFlag());
  EXPECT_EQ(summary.last.step, 5);
  EXPECT_EQ(summary.info.warnings, std::vector<std::string>{"disk full"});
}

TEST(OutputDirectory, NumberedNamesAreUnique) {
  const TempDirectory directory;
  EXPECT_EQ(create_numbered_directory(directory.path(), "local").filename(), "local-1");
  EXPECT_EQ(create_numbered_directory(directory.path(), "local").filename(), "local-2");
}

TEST(OutputDirectory, OverwritesFinishedRunOnlyWithForce) {
  const TempDirectory directory;
  directory.write("run.jsonl", "{}\n");
  EXPECT_THROW(prepare_output_directory(directory.path(), ExistingRun::protect), RuntimeError);
  EXPECT_EQ(prepare_output_directory(directory.path(), ExistingRun::overwrite), directory.path());
}

TEST(OutputDirectory, KeepsTheFilesOfOtherPrograms) {
  const TempDirectory directory;
  const Checkpoint own = checkpoint_at(directory.path(), 20, 1);
  const Checkpoint foreign = checkpoint_at(directory.path(), 10, 1);
  std::filesystem::create_directories(foreign.directory);
  begin_checkpoint(own);
  const std::vector<std::filesystem::path> kept = {
      directory.write("checkpoints/step-10/model.safetensors", "1"),
      directory.write("checkpoints/step-20/notes.txt", "1"), directory.write("checkpoints/step-5.pt", "1"),
      directory.write("data.partial-1", "1")};
  directory.write("checkpoints/step-20/model.safetensors", "1");
  prepare_checkpoint(own);
  commit_checkpoint(own, 1);
  EXPECT_THROW(begin_checkpoint(foreign), WriteError);
  prepare_output_directory(directory.path(), ExistingRun::resume);
  prepare_output_directory(directory.path(), ExistingRun::overwrite);
  for (const std::filesystem::path& path : kept) EXPECT_TRUE(exists(path)) << path;
  EXPECT_FALSE(exists(own.model_path()));
}

// Returns the progress output of a run that has four period changes and then finishes.
std::vector<std::string> period_change_output(bool terminal, double min_interval_s) {
  std::FILE* out = std::tmpfile();
  ProgressPrinter progress(out, terminal, min_interval_s);
  RunInfo info;
  info.name = "aga";
  info.steps = 100;
  progress.on_start(info);
  progress.on_period_change({10, 4, 5, "loss ratio", 0.5});
  progress.on_period_change({20, 5, 6, "drift over target", 0.6249});
  progress.on_period_change({30, 6, 4, "loss not usable", 3});
  progress.on_period_change({40, 4, 7, "first epoch over", 0});
  progress.on_finish({});
  const std::string text = read_from_start(out);
  std::fclose(out);
  return lines(text);
}

TEST(ProgressPrinter, PrintsReasonForPeriodChange) {
  const auto output = period_change_output(false, 0);
  ASSERT_EQ(output.size(), 5U);
  EXPECT_EQ(output[0], "step 10: period 4 -> 5: loss ratio 0.5");
  EXPECT_EQ(output[1], "step 20: period 5 -> 6: drift over target 0.625");
  EXPECT_EQ(output[2], "step 30: period 6 -> 4: loss not usable 3");
  EXPECT_EQ(output[3], "step 40: period 4 -> 7: first epoch over");
}

TEST(ProgressPrinter, MergesPeriodChangesWithinInterval) {
  const auto output = period_change_output(false, 1e9);
  ASSERT_EQ(output.size(), 2U);
  EXPECT_EQ(output[0], "step 40: period 4 -> 7 (4 changes): first epoch over");
}

TEST(ProgressPrinter, PrintsChangesAboveStatusLine) {
  const auto output = period_change_output(true, 1e9);
  ASSERT_EQ(output.size(), 2U);
  EXPECT_EQ(output[0], "\r\033[Kstep 40: period 4 -> 7 (4 changes): first epoch over");
  EXPECT_EQ(output[1].substr(0, 7), "\r\033[Kaga");
}

TEST(ProgressPrinter, PrintsTenLinesWithoutTerminal) {
  std::FILE* out = std::tmpfile();
  ProgressPrinter progress(out, false, 0);
  short_run(progress);
  const auto output = lines(read_from_start(out));
  std::fclose(out);
  ASSERT_EQ(output.size(), 10U);
  EXPECT_NE(output.front().find("local"), std::string::npos);
  EXPECT_NE(output.front().find("10/100"), std::string::npos);
  EXPECT_NE(output.back().find("100/100  loss 0.0099"), std::string::npos);
  for (const std::string& line : output) EXPECT_EQ(line.find('\r'), std::string::npos);
}

TEST(ProgressPrinter, SpeedExcludesStepsBeforeResume) {
  std::FILE* out = std::tmpfile();
  ProgressPrinter progress(out, true, 0);
  RunInfo info;
  info.steps = 1000;
  progress.on_start(info);
  progress.on_metrics({.step = 900});
  progress.on_metrics({.step = 910});
  const std::string output = read_from_start(out);
  std::fclose(out);
  EXPECT_EQ(output.substr(0, output.find("910/1000")).find("steps/s"), std::string::npos);
  EXPECT_NE(output.find("steps/s"), std::string::npos);
}

}  // namespace
}  // namespace tacit::sinks_test
