#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cstdlib>
#include <nlohmann/json.hpp>

#include "experiment_run.h"
#include "process.h"

namespace tacit::reproduce_lupa_test {
namespace {

using nlohmann::json;
using testing::HasSubstr;

TEST(ReproduceLupa, CountsRoundsAndSecondsOnSyntheticData) {
  const Program tacit;
  const ProcessResult result =
      tacit({"reproduce", "lupa", "-n", "4,16", "--trials", "1", "--steps", "600", "--json"});
  ASSERT_EQ(result.code, 0) << result.err;
  const json summary = json::parse(result.out);
  ASSERT_EQ(summary["results"].size(), 3U);
  EXPECT_EQ(summary["results"][0]["nodes"], 16);
  std::vector<double> rounds;
  for (const json& row : summary["results"][0]["rows"]) rounds.push_back(row["rounds"]);
  ASSERT_EQ(rounds.size(), 6U);
  EXPECT_THAT(std::vector<double>(rounds.begin(), rounds.begin() + 4),
              testing::ElementsAre(600, 120, 60, 10));
  EXPECT_EQ(rounds.back(), 1);
  const json &few = summary["results"][1]["rows"][0], &many = summary["results"][2]["rows"][0];
  EXPECT_LT(many["time_s"], few["time_s"]);
  EXPECT_EQ(few["speedup over fewest nodes"], 1);
  EXPECT_DOUBLE_EQ(many["speedup over fewest nodes"],
                   few["time_s"].get<double>() / many["time_s"].get<double>());
  const auto directory = tacit.directory().path() / "runs/lupa-1";
  EXPECT_THAT(TempDirectory::read(directory / "rows.csv"),
              HasSubstr("\n\"rounds\",16,\"one shot\",\"rounds\",1\n"));
  EXPECT_THAT(TempDirectory::read(directory / "rows.csv"),
              HasSubstr("\n\"times\",16,\"synchronous\",\"time_s\","));
  EXPECT_EQ(json::parse(TempDirectory::read(directory / "summary.json")), summary);
}

TEST(ReproduceLupa, TrainsOnUserFile) {
  const Program tacit;
  const auto& directory = tacit.directory().path();
  const auto data = experiments::data_spec("libsvm", {.seed = 3, .output_dir = [&] { return directory; }});
  std::filesystem::rename(data, directory / "given.svm");
  const ProcessResult result =
      tacit({"reproduce", "lupa", "-n", "2", "--trials", "1", "--steps", "120", "--data", "given.svm"});
  ASSERT_EQ(result.code, 0) << result.err;
  EXPECT_THAT(result.out, HasSubstr("given.svm"));
  EXPECT_THAT(result.out, HasSubstr(", 2 nodes"));
  EXPECT_THAT(result.out, HasSubstr("as expected"));
  EXPECT_EQ(tacit({"reproduce", "lupa", "--data", "nowhere.svm"}).code, 2);
}

// Checks the paper's result on communication rounds with real data.
TEST(ReproduceLupa, RareAveragingMatchesSynchronousLossOnA9a) {
  const char* directory = std::getenv("TACIT_DATA");
  const std::string data = directory == nullptr ? "" : std::string(directory) + "/libsvm/a9a";
  if (!std::filesystem::exists(data)) GTEST_SKIP() << "TACIT_DATA does not contain libsvm/a9a";
  ExperimentRun lupa("lupa", {.nodes = {16}, .trials = 1, .part = "rounds", .data = data});
  lupa.run();
  EXPECT_EQ(lupa.evaluate("rounds[rare]"), 60);
  for (const experiments::Claim& claim : evaluate_claims(lupa.panel())) {
    EXPECT_TRUE(claim.holds()) << claim.description << ": " << claim.measured;
  }
}

}  // namespace
}  // namespace tacit::reproduce_lupa_test
