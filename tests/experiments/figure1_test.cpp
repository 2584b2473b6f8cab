#include <gtest/gtest.h>

#include <cmath>

#include "experiment_run.h"

namespace tacit::figure1_test {
namespace {

experiments::RunResult curve(double (*error)(double step)) {
  experiments::RunResult run;
  for (long step = 0; step <= 1000; step += 50) {
    LogRecord record;
    record.step = step;
    record.error = error(static_cast<double>(step));
    run.records.push_back(record);
  }
  return run;
}

double reference(double step) {
  return std::exp(-step / 100);
}

// Returns the transient stage of `run` relative to the reference curve.
double transient(const experiments::RunResult& run, const std::string& tolerance) {
  ExperimentRun figure("figure1", {.nodes = {4}});
  const std::vector<experiments::RunResult> runs = {curve(reference), run};
  for (const experiments::RunResult& item : runs) {
    figure.panel().rows.push_back({.name = "", .runs = {item}});
  }
  return figure.evaluate("transient(" + tolerance + ")[gossip]");
}

TEST(TransientStage, EndsAtFirstRecordThatStaysNearReference) {
  const auto late = curve([](double step) { return reference(step) * (step < 420 ? 2 : 1.05); });
  EXPECT_EQ(transient(late, "0.1"), 450);
  EXPECT_EQ(transient(curve(reference), "0.1"), 0);
}

TEST(TransientStage, EndsAfterLastExcursion) {
  const auto bumpy = curve([](double step) { return reference(step) * (step < 100 || step == 700 ? 2 : 1); });
  EXPECT_EQ(transient(bumpy, "0.1"), 750);
}

TEST(TransientStage, NeverEndsForACurveThatStaysAbove) {
  const auto above = curve([](double step) { return reference(step) * 1.2; });
  EXPECT_TRUE(std::isinf(transient(above, "0.1")));
  EXPECT_EQ(transient(above, "0.25"), 0);
}

TEST(Figure1, PlotsMeansOverWholePeriods) {
  // Logging every 50 steps covers 8 phases of a period of 16, and only one of them directly follows an
  // average.
  ExperimentRun figure("figure1", {.nodes = {4}});
  const auto sawtooth = curve([](double step) { return std::fmod(step, 400) == 0 ? 0.0 : 8.0; });
  figure.panel().rows.push_back({.name = "", .runs = {sawtooth}});
  const experiments::Formula formula = experiments::parse_formula("moving_average(8, mse)");
  for (std::size_t k = 4; k + 4 <= sawtooth.records.size(); ++k) {
    EXPECT_DOUBLE_EQ(formula({&figure.panel(), 0, 0, k}), 7.0);
  }
}

TEST(Figure1, ChecksPanelAgainstReferenceValues) {
  ExperimentRun figure("figure1", {.nodes = {20}});
  for (const char* method : {"parallel", "gossip", "gossip-pga", "local"}) {
    LogRecord record;
    record.step = 8500;
    record.error = figure.panel().rows.empty() ? 2.2e-4 : 2.9e-4;
    figure.panel().rows.push_back({.name = method, .runs = {{.records = {record}}}});
  }
  std::vector<bool> outcomes;
  for (const experiments::Claim& claim : evaluate_claims(figure.panel())) {
    if (claim.description.ends_with("error after 8500 steps")) outcomes.push_back(claim.holds());
  }
  // The error of Gossip-PGA is 1.32 times that of parallel SGD, but the reference ratio is 1.06.
  EXPECT_EQ(outcomes, (std::vector<bool>{true, true, false, true}));
}

TEST(Figure1, RunsFourMethodsOnSameData) {
  ExperimentRun figure("figure1", {.nodes = {4}, .trials = 2, .steps = 100});
  const experiments::ResultPanel& panel = figure.run().panel();
  ASSERT_EQ(panel.rows.size(), 4U);
  for (const experiments::Row& row : panel.rows) {
    ASSERT_EQ(row.runs.size(), 1U);
    const std::vector<LogRecord>& records = row.runs[0].records;
    EXPECT_EQ(records.front().step, 0);
    EXPECT_EQ(records.back().step, 100);
    EXPECT_GT(records.back().error, 0);
    EXPECT_EQ(records.front().error, panel.rows[0].runs[0].records.front().error);
  }
}

TEST(Figure1, RejectsUnknownVariant) {
  EXPECT_THROW(ExperimentRun("figure1", {.part = "rign"}), RuntimeError);
}

TEST(Table5, RatioMatchesPaperFormula) {
  // With n = 100 and a message that takes one latency a, the ratio is n^7 * 2a / (n^5 * a + n^5.5 * a).
  ExperimentRun table("table5", {.nodes = {100}, .latency_us = 1000, .gbit_per_s = 3.2e-4});
  const auto ratio = [&](const char* part) {
    return experiments::FormulaContext{&table.panel(part)}.select_row("gossip-pga").number("paper.ratio");
  };
  EXPECT_NEAR(ratio("grid"), 1e14 * 2 / (1e10 + 1e11), 1e-6);
  EXPECT_NEAR(ratio("ring"), 1e22 * 2 / (1e10 + 1e11), 1e2);
}

}  // namespace
}  // namespace tacit::figure1_test
