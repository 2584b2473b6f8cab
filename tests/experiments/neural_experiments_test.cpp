#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cmath>
#include <nlohmann/json.hpp>

#include "experiment_run.h"
#include "models/model.h"
#include "process.h"

namespace tacit::study_networks_test {
namespace {

using nlohmann::json;
using testing::HasSubstr;

// Predicts the hours in Table 7 from each recipe's fraction of averaged steps.
TEST(PaperMachine, MatchesPublishedHours) {
  ExperimentRun table("table7", {});
  experiments::ResultPanel& panel = table.panel();
  for (const experiments::Settings& keys : panel.part.rows) add_row(panel, keys);
  int compared = 0;
  for (const experiments::Row& row : panel.rows) {
    const experiments::FormulaContext context = experiments::FormulaContext{&panel}.select_row(row.name);
    const double hours = experiments::parse_formula("hours / paper.hours")(context);
    if (std::isnan(hours) || row.name == "AGA" || row.recipe.delay > 0) continue;
    EXPECT_NEAR(hours, 1, row.length > 1 ? 0.06 : 0.03) << row.name;  // the paper rounds longer runs to hours
    ++compared;
  }
  EXPECT_EQ(compared, 9);
}

// Models are laptop-sized by default, and as large as in the papers with --full.
TEST(NeuralExperiments, AreSmallUnlessFullSizeIsRequested) {
  if (!has_model_library()) GTEST_SKIP() << model_library();
  int models = 0;
  for (const auto& builtin : experiments::builtin_experiments()) {
    ExperimentRun small(builtin.name, {}), full(builtin.name, {.full = true});
    for (std::size_t k = 0; k < small.panels().size(); ++k) {
      const experiments::FormulaContext context{&small.panels()[k]};
      if (context.find("full.task") == nullptr) continue;
      EXPECT_LE(tasks().make(context.text("task"))->layout().size(), 50000U) << builtin.name;
      EXPECT_GT(full.panels()[k].steps, 5 * small.panels()[k].steps) << builtin.name;
      ++models;
    }
  }
  EXPECT_EQ(models, 10);
}

TEST(NeuralExperiments, TuneOnHeldOutTrainingData) {
  if (!has_model_library()) GTEST_SKIP() << model_library();
  const Program tacit;
  tacit.directory().write("tuned.toml",
                          R"toml(task = "fnn3(width=4, batch=4, data=synthetic(size=6, samples=80))"
nodes = 2
steps = 4
tune = "lr=0.01..0.04x3"
validation = 0.25
row = [{name = "parallel", method = "parallel"}])toml");
  ASSERT_EQ(tacit({"compare", "tuned.toml", "--out", "results"}).code, 0);
  std::istringstream cache(TempDirectory::read(tacit.directory().path() / "results/findings.jsonl"));
  std::vector<bool> holds_out;
  for (std::string line; std::getline(cache, line);) {
    if (line.find("4 steps") != std::string::npos)
      holds_out.push_back(line.find("validation=0.25") != std::string::npos);
  }
  ASSERT_GE(holds_out.size(), 4U);
  EXPECT_EQ(std::ranges::count(holds_out, false), 1);
  EXPECT_FALSE(holds_out.back());
}

TEST(NeuralExperiments, SelectUnnamedPartByTitle) {
  if (!has_model_library()) GTEST_SKIP() << model_library();
  EXPECT_EQ(ExperimentRun("pga-gap", {.part = "batch 4"}).panels().size(), 1U);
}

TEST(NeuralExperiments, RejectEmptyDataDirectory) {
  const TempDirectory directory;
  EXPECT_THROW(experiments::data_spec("images", {.data = directory.path().string()}), RuntimeError);
}

TEST(NeuralExperiments, PrintPaperValuesAndWriteAllCurves) {
  if (!has_model_library()) GTEST_SKIP() << model_library();
  const Program tacit;
  const ProcessResult result =
      tacit({"reproduce", "table10", "--variant", "4", "--trials", "2", "--steps", "4"});
  ASSERT_EQ(result.code, 0) << result.err;
  EXPECT_THAT(result.out, HasSubstr("PGA: hours on the paper's machine"));
  const auto directory = tacit.directory().path() / "runs/table10-1";
  const json summary = json::parse(TempDirectory::read(directory / "summary.json"));
  const json& rows = summary["results"][0]["rows"];
  ASSERT_EQ(rows.size(), 3U);
  EXPECT_EQ(rows[2]["paper vs first"], 76.4 - 76.3);
  ASSERT_EQ(rows[2]["seeds"].size(), 2U);
  const auto accuracy = [&](std::size_t seed) {
    return rows[2]["seeds"][seed]["val/accuracy"].get<double>();
  };
  EXPECT_NEAR(rows[2]["score"].get<double>(), 50 * (accuracy(0) + accuracy(1)), 1e-9);
  EXPECT_GT(rows[2]["score"], 0);
  EXPECT_THAT(TempDirectory::read(directory / "curves.csv"), HasSubstr("\"PGA\",1,4,"));
  EXPECT_THAT(TempDirectory::read(directory / "curves.svg"), HasSubstr("<svg"));
}

}  // namespace
}  // namespace tacit::study_networks_test
