#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <cstdlib>
#include <map>
#include <nlohmann/json.hpp>
#include <set>

#include "base/error.h"
#include "places.h"
#include "program.h"
#include "runner/trace.h"

namespace tacit::track_test {
namespace {

using nlohmann::json;

TEST(Window, IsWrittenWithTwoDots) {
  EXPECT_EQ(parse_window("100..120").last, 120);
  for (const char* wrong : {"", "5", "..", "1..", "..5", "7..3", "-1..5", "1..5x"})
    EXPECT_THROW(parse_window(wrong), Error) << wrong;
}

TEST(Track, KeepsTheStepsAskedForAndNoMoreThanHaveRoom) {
  Track track({10, 20}, static_cast<int>(Track::most_intervals / 3));
  for (long step = 0; step < 30; ++step) {
    const auto begin = static_cast<double>(step);
    track.add(step, Activity::mixing, {begin, 0.25, begin + 1});
  }
  ASSERT_EQ(track.intervals().size(), 3U);
  EXPECT_TRUE(track.intervals()[0].waits);
  EXPECT_FALSE(track.intervals()[1].waits);
  EXPECT_EQ(track.intervals()[1].from_s, 10.25);
}

TEST(Track, SaysInTheFileWhereThereWasNoRoom) {
  const RankTrack whole{"a", 0, {{0, 1, 3, Activity::mixing, false}}, false};
  RankTrack cut = whole;
  cut.full = true;
  EXPECT_FALSE(json::parse(chrome_trace(std::vector{whole})).contains("otherData"));
  EXPECT_TRUE(json::parse(chrome_trace(std::vector{whole, cut})).contains("otherData"));
}

// Checks what holds for every trace, and returns the steps at which each rank did what.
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

TEST(Trace, HasATrackARankInEveryWorld) {
  const Program tacit;
  const std::vector<std::string> run = {"tacit", "run",    "--method", "gossip-pga", "--steps", "40",
                                        "--out", "traced", "--trace",  "6..17",      "--force", "--world"};
  for (const char* world : {"sim(nodes=4)", "threads(nodes=4)", "tcp"}) {
    std::vector<std::string> words(run.begin() + 1, run.end());
    words.emplace_back(world);
    if (std::string(world) == "tcp")
      words.insert(words.begin(), {"launch", "-n", "4", "--", test::tacit_program()});
    const Ran ran = tacit(words);
    ASSERT_EQ(ran.code, 0) << ran.err;
    const json trace = json::parse(ScratchFolder::read(tacit.folder().path() / "traced" / "trace.json"));
    auto steps = activities(trace);
    ASSERT_EQ(steps.size(), 4U) << world;
    for (auto& [rank, what] : steps) {
      EXPECT_EQ(what["gradient"].size(), 12U) << world << rank;
      EXPECT_EQ(what["averaging"], (std::set<int>{11, 17})) << world << rank;
    }
  }
}

// When each rank was done with the gradients' average of a step.
std::map<int, double> ends_of(const json& trace, int step) {
  std::map<int, double> ends_us;
  for (const json& event : trace["traceEvents"]) {
    if (event["ph"] != "X" || event["args"]["step"] != step || event["args"]["for"] != "update") continue;
    ends_us[event["pid"]] = event["ts"].get<double>() + event["dur"].get<double>();
  }
  return ends_us;
}

TEST(Trace, BringsClocksTogetherThatDiffer) {
  const Program tacit;
  const std::string other = "unshare --fork --time --monotonic=5000 --boottime=5000 ";
  if (std::system((other + "true 2>/dev/null").c_str()) != 0)
    GTEST_SKIP() << "this user cannot have a clock of its own";
  const std::string one =
      test::tacit_program() + " run --world tcp --method parallel --steps 60 --trace 10..50 --out traced";
  const Ran ran = tacit({"launch", "-n", "2", "--", "sh", "-c",
                         "if [ $RANK = 1 ]; then exec " + other + one + "; else exec " + one + "; fi"});
  ASSERT_EQ(ran.code, 0) << ran.err;
  const json trace = json::parse(ScratchFolder::read(tacit.folder().path() / "traced" / "trace.json"));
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
