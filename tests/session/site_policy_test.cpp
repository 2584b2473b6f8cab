#include "session/site_policy.h"

#include <gtest/gtest.h>

#include <nlohmann/json.hpp>

namespace tacit::site_policy_test {
namespace {

using nlohmann::json;

// Returns the advice for the site with this rank.
json advise(const std::vector<json>& reports, std::size_t rank) {
  json status = {{"rank", rank}};
  for (std::size_t k = 0; k < reports.size(); ++k)
    status["sites"].push_back({{"rank", k}, {"name", "site"}, {"is_member", true}, {"report", reports[k]}});
  return json::parse(with_advice(status.dump(), reports[rank].dump()))["advice"];
}

TEST(SitePolicy, DividesTheDataAmongTheTrainingSitesBySpeed) {
  const std::vector<json> reports = {
      {{"samples_per_s", 10}}, {{"samples_per_s", 50}, {"state", "stalled"}}, {{"samples_per_s", 30}}};
  EXPECT_EQ(advise(reports, 0)["share"], json({0, 0.25}));
  EXPECT_EQ(advise(reports, 2)["share"], json({0.25, 1}));
  EXPECT_EQ(advise({reports[0], nullptr}, 0)["share"], json({0, 0.5}));
}

TEST(SitePolicy, NeitherASlowNorANewSiteSetsThePace) {
  EXPECT_EQ(typical_step_s({9, 0, 1, 2}), 2);
  EXPECT_EQ(typical_step_s({0}), 0);
}

TEST(SitePolicy, PeersAreEqualOnlyIfAllReportSimilarStepTimes) {
  const json own = {{"step_s", 1}}, similar = {{"step_s", 1.05}}, slow = {{"step_s", 1.5}};
  EXPECT_EQ(advise({own, similar}, 0)["has_equal_peers"], true);
  EXPECT_EQ(advise({own, similar, slow}, 0)["has_equal_peers"], false);
  EXPECT_EQ(advise({own, nullptr}, 0)["has_equal_peers"], false);
  EXPECT_EQ(advise({own}, 0)["has_equal_peers"], false);
}

TEST(SitePolicy, PausesWithTooFewSitesOrWithoutAQuorum) {
  const json own = {{"min_sites", 2}};
  EXPECT_EQ(advise({own}, 0)["obstacle"], "the job has 1 of the 2 sites that min_sites requires");
  EXPECT_EQ(advise({own, own}, 0)["obstacle"], "");
  EXPECT_NE(json::parse(with_advice(R"({"has_quorum": false})", "{}"))["advice"]["obstacle"], "");
}

TEST(SitePolicy, ASiteIsLastOnlyIfAllOthersHaveFinished) {
  const json training = {{"state", "training"}}, finished = {{"state", "finished"}};
  EXPECT_EQ(advise({training}, 0)["is_last"], false);
  EXPECT_EQ(advise({training, finished, training}, 0)["is_last"], false);
  EXPECT_EQ(advise({training, finished, training}, 0)["is_awaited"], true);
  EXPECT_EQ(advise({training, finished, finished}, 0)["is_last"], true);
}

TEST(SitePolicy, WarnsAboutEqualBatchesAndUnequalLengths) {
  const json own = {{"batches", {1, 2, 3, 4}}, {"target_samples", 100}};
  const json longer = {{"batches", {4, 5, 6, 7}}, {"target_samples", 200}};
  for (const auto& [other, key] : {std::pair(own, "batches"), std::pair(longer, "length")}) {
    const json warnings = advise({own, other}, 0)["warnings"];
    EXPECT_TRUE(warnings.size() == 1 && warnings.contains(key)) << warnings;
  }
}

}  // namespace
}  // namespace tacit::site_policy_test
