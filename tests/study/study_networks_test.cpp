#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cmath>
#include <nlohmann/json.hpp>

#include "network/network.h"
#include "played.h"
#include "program.h"

namespace tacit::study_networks_test {
namespace {

using nlohmann::json;
using testing::HasSubstr;

// Predicts the hours in Table 7 from each recipe's fraction of averaged steps.
TEST(PaperMachine, MatchesPublishedHours) {
  Played table("table7", {});
  study::Panel& panel = table.panel();
  for (const study::Entries& keys : panel.part.rows) add_row(panel, keys);
  int compared = 0;
  for (const study::Row& row : panel.rows) {
    const study::Place place = study::Place{&panel}.in(row.name);
    const double hours = study::parse_formula("hours / paper.hours")(place);
    if (std::isnan(hours) || row.name == "AGA" || row.recipe.lag > 0) continue;
    EXPECT_NEAR(hours, 1, row.length > 1 ? 0.06 : 0.03) << row.name;  // the paper rounds longer runs to hours
    ++compared;
  }
  EXPECT_EQ(compared, 6);
}

// Models are laptop-sized by default, and as large as in the papers with --full.
TEST(NeuralExperiments, AreSmallUnlessFullSizeIsRequested) {
  if (!has_networks()) GTEST_SKIP() << network_library();
  int networks = 0;
  for (const auto& one : study::travelling_experiments()) {
    Played small(one.name, {}), full(one.name, {.full = true});
    for (std::size_t k = 0; k < small.panels().size(); ++k) {
      const study::Place place{&small.panels()[k]};
      if (place.find("full.task") == nullptr) continue;
      EXPECT_LE(tasks().make(place.text("task"))->layout().size(), 50000U) << one.name;
      EXPECT_GT(full.panels()[k].steps, 5 * small.panels()[k].steps) << one.name;
      ++networks;
    }
  }
  EXPECT_EQ(networks, 15);
}

TEST(NeuralExperiments, RejectEmptyDataDirectory) {
  const ScratchFolder folder;
  EXPECT_THROW(study::data_named("images", {.data = folder.path().string()}), Error);
}

TEST(NeuralExperiments, PrintPaperValuesAndWriteAllCurves) {
  if (!has_networks()) GTEST_SKIP() << network_library();
  const Program tacit;
  const Ran ran = tacit({"reproduce", "table9", "--trials", "2", "--steps", "4", "--nodes", "4"});
  ASSERT_EQ(ran.code, 0) << ran.err;
  EXPECT_THAT(ran.out, HasSubstr("PGA: hours on the paper's machine"));
  const auto folder = tacit.folder().path() / "runs/table9-1";
  const json found = json::parse(ScratchFolder::read(folder / "summary.json"));
  const json& rows = found["results"][0]["rows"];
  ASSERT_EQ(rows.size(), 3U);
  EXPECT_EQ(rows[2]["paper_score"], 75.94);
  EXPECT_GT(rows[2]["score"], 0);
  EXPECT_THAT(ScratchFolder::read(folder / "curves.csv"), HasSubstr("\"PGA\",1,4,"));
  EXPECT_THAT(ScratchFolder::read(folder / "curves.svg"), HasSubstr("<svg"));
}

}  // namespace
}  // namespace tacit::study_networks_test
