#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cstdlib>
#include <nlohmann/json.hpp>

#include "played.h"
#include "program.h"

namespace tacit::reproduce_lupa_test {
namespace {

using nlohmann::json;
using testing::HasSubstr;

TEST(ReproduceLupa, CountsRoundsAndSecondsOnSyntheticData) {
  const Program tacit;
  const Ran ran = tacit({"reproduce", "lupa", "-n", "4,16", "--trials", "1", "--steps", "600", "--json"});
  ASSERT_EQ(ran.code, 0) << ran.err;
  const json found = json::parse(ran.out);
  ASSERT_EQ(found["results"].size(), 3U);
  EXPECT_EQ(found["results"][0]["nodes"], 16);
  std::vector<double> rounds;
  for (const json& row : found["results"][0]["rows"]) rounds.push_back(row["rounds"]);
  ASSERT_EQ(rounds.size(), 6U);
  EXPECT_THAT(std::vector<double>(rounds.begin(), rounds.begin() + 4),
              testing::ElementsAre(600, 120, 60, 10));
  EXPECT_EQ(rounds.back(), 1);
  const json &few = found["results"][1]["rows"][0], &many = found["results"][2]["rows"][0];
  EXPECT_LT(many["time_s"], few["time_s"]);
  EXPECT_EQ(few["speedup over fewest nodes"], 1);
  EXPECT_DOUBLE_EQ(many["speedup over fewest nodes"], few["time_s"].get<double>() / many["time_s"].get<double>());
  const auto folder = tacit.folder().path() / "runs/lupa-1";
  EXPECT_THAT(ScratchFolder::read(folder / "rows.csv"),
              HasSubstr("\n\"rounds\",16,\"one shot\",\"rounds\",1\n"));
  EXPECT_THAT(ScratchFolder::read(folder / "rows.csv"),
              HasSubstr("\n\"times\",16,\"synchronous\",\"time_s\","));
  EXPECT_EQ(json::parse(ScratchFolder::read(folder / "summary.json")), found);
}

TEST(ReproduceLupa, TrainsOnUserFile) {
  const Program tacit;
  const auto& folder = tacit.folder().path();
  const auto data = study::data_named("libsvm", {.seed = 3, .folder = [&] { return folder; }});
  std::filesystem::rename(data, folder / "given.svm");
  const Ran ran =
      tacit({"reproduce", "lupa", "-n", "2", "--trials", "1", "--steps", "120", "--data", "given.svm"});
  ASSERT_EQ(ran.code, 0) << ran.err;
  EXPECT_THAT(ran.out, HasSubstr("given.svm"));
  EXPECT_THAT(ran.out, HasSubstr(", 2 nodes"));
  EXPECT_THAT(ran.out, HasSubstr("as expected"));
  EXPECT_EQ(tacit({"reproduce", "lupa", "--data", "nowhere.svm"}).code, 2);
}

// Checks the paper's result on communication rounds with real data.
TEST(ReproduceLupa, RareAveragingMatchesSynchronousLossOnA9a) {
  const char* folder = std::getenv("TACIT_DATA");
  const std::string data = folder == nullptr ? "" : std::string(folder) + "/libsvm/a9a";
  if (!std::filesystem::exists(data)) GTEST_SKIP() << "TACIT_DATA does not contain libsvm/a9a";
  Played lupa("lupa", {.nodes = {16}, .trials = 1, .part = "rounds", .data = data});
  lupa.play();
  EXPECT_EQ(lupa.number("rounds[rare]"), 60);
  for (const study::Claim& claim : claims_of(lupa.panel())) {
    EXPECT_TRUE(claim.holds()) << claim.what << ": " << claim.measured;
  }
}

}  // namespace
}  // namespace tacit::reproduce_lupa_test
