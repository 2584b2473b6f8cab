#include "runner/trace.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <cstdlib>
#include <map>
#include <nlohmann/json.hpp>
#include <set>

#include "base/error.h"
#include "paths.h"
#include "process.h"
#include "runner/run.h"

namespace tacit::track_test {
namespace {

using nlohmann::json;

TEST(Window, ParsesDottedRange) {
  EXPECT_EQ(parse_step_range("100..120").last, 120);
  for (const char* wrong : {"", "5", "..", "1..", "..5", "7..3", "-1..5", "1..5x"})
    EXPECT_THROW(parse_step_range(wrong), RuntimeError) << wrong;
}

TEST(Timeline, RecordsRequestedStepsUpToCapacity) {
  Timeline timeline({10, 20}, static_cast<int>(Timeline::max_intervals / 3));
  for (long step = 0; step < 30; ++step) {
    const auto begin = static_cast<double>(step);
    timeline.add(step, Activity::mixing, {begin, 0.25, begin + 1});
  }
  ASSERT_EQ(timeline.intervals().size(), 3U);
  EXPECT_TRUE(timeline.intervals()[0].waiting);
  EXPECT_FALSE(timeline.intervals()[1].waiting);
  EXPECT_EQ(timeline.intervals()[1].start_s, 10.25);
}

TEST(Timeline, MarksTruncatedTrace) {
  const RankTimeline whole{"a", 0, {{0, 1, 3, Activity::mixing, false}}, false};
  RankTimeline truncated = whole;
  truncated.truncated = true;
  EXPECT_FALSE(json::parse(chrome_trace(std::vector{whole})).contains("otherData"));
  EXPECT_TRUE(json::parse(chrome_trace(std::vector{whole, truncated})).contains("otherData"));
}

// Checks the invariants of a trace, and returns each rank's steps by activity.
std::map<int, std::map<std::string, std::set<int>>> activities(const json& trace) {
  std::map<int, std::map<std::string, std::set<int>>> steps;
  std::map<int, double> ends_us;
  for (const json& event : trace["traceEvents"]) {
    if (event["ph"] != "X") continue;
    const int rank = event["pid"];
    EXPECT_GE(event["ts"].get<double>(), ends_us[rank] - 0.01);
    EXPECT_GE(event["dur"].get<double>(), 0);
    ends_us[rank] = event["ts"].get<double>() + event["dur"].get<double>();
    steps[rank][event["args"]["for"]].insert(event["args"]["step"].get<int>());
  }
  return steps;
}

TEST(Trace, HasOneTimelinePerRankOnEveryBackend) {
  const Program tacit;
  const std::vector<std::string> run = {"tacit", "run",    "--method", "gossip-pga", "--steps", "40",
                                        "--out", "traced", "--trace",  "6..17",      "--force", "--backend"};
  for (const char* backend : {"sim(nodes=4)", "threads(nodes=4)", "tcp"}) {
    std::vector<std::string> args(run.begin() + 1, run.end());
    args.emplace_back(backend);
    if (std::string(backend) == "tcp")
      args.insert(args.begin(), {"launch", "--nproc-per-node", "4", "--no-python", test::tacit_program()});
    const ProcessResult result = tacit(args);
    ASSERT_EQ(result.code, 0) << result.err;
    const json trace = json::parse(TempDirectory::read(tacit.directory().path() / "traced" / "trace.json"));
    auto steps = activities(trace);
    ASSERT_EQ(steps.size(), 4U) << backend;
    for (auto& [rank, by_activity] : steps) {
      EXPECT_EQ(by_activity["gradient"].size(), 12U) << backend << rank;
      EXPECT_EQ(by_activity["averaging"], (std::set<int>{11, 17})) << backend << rank;
    }
  }
}

// Returns the time at which each rank finished the update of `step`.
std::map<int, double> ends_of(const json& trace, int step) {
  std::map<int, double> ends_us;
  for (const json& event : trace["traceEvents"]) {
    if (event["ph"] != "X" || event["args"]["step"] != step || event["args"]["for"] != "update") continue;
    ends_us[event["pid"]] = event["ts"].get<double>() + event["dur"].get<double>();
  }
  return ends_us;
}

TEST(Trace, AlignsDifferentClocks) {
  const Program tacit;
  const std::string other = "unshare --fork --time --monotonic=5000 --boottime=5000 ";
  if (std::system((other + "true 2>/dev/null").c_str()) != 0)
    GTEST_SKIP() << "time namespaces are unavailable to this user";
  const std::string rank_command =
      test::tacit_program() + " run --backend tcp --method parallel --steps 60 --trace 10..50 --out traced";
  const ProcessResult result =
      tacit({"launch", "--nproc-per-node", "2", "--no-python", "sh", "-c",
             "if [ $RANK = 1 ]; then exec " + other + rank_command + "; else exec " + rank_command + "; fi"});
  ASSERT_EQ(result.code, 0) << result.err;
  const json trace = json::parse(TempDirectory::read(tacit.directory().path() / "traced" / "trace.json"));
  std::vector<double> gaps_us;
  for (int step = 10; step <= 50; ++step) {
    auto ends_us = ends_of(trace, step);
    gaps_us.push_back(std::abs(ends_us[0] - ends_us[1]));
  }
  std::nth_element(gaps_us.begin(), gaps_us.begin() + 20, gaps_us.end());
  EXPECT_LT(gaps_us[20], 5000);
}

}  // namespace
}  // namespace tacit::track_test
