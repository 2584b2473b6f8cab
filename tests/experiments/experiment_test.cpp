// Tests experiment files and their formulas.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cmath>
#include <nlohmann/json.hpp>

#include "experiment_run.h"
#include "process.h"

namespace tacit::experiment_test {
namespace {

using nlohmann::json;
using testing::HasSubstr;

constexpr const char* rings = R"toml(title = "Does a ring need averages?"
task = "quadratic"
nodes = 4
steps = 40
trials = 2

[[row]]
name = "ring"
method = "gossip-ring"
paper = {loss = 0.5}

[[row]]
name = "ring, averaged"
method = "gossip-ring"
schedule = "every({steps / 10})"

[[claim]]
description = "consensus distance relative to the ring"
value = "consensus_distance[ring, averaged] / consensus_distance[ring]"
max = 0.5
)toml";

double evaluate(const std::string& formula) {
  ExperimentRun experiment("figure1", {.nodes = {8}, .steps = 30});
  return experiment.evaluate(formula);
}

TEST(Formulas, EvaluateArithmetic) {
  EXPECT_EQ(evaluate("1 + 2 * 3 ^ 2 - 8 / 4 / 2"), 18);
  EXPECT_EQ(evaluate("-(2 - 5) * 1e1"), 30);
  EXPECT_EQ(evaluate("max(floor(steps / 4), round(sqrt(nodes)))"), 7);
  EXPECT_EQ(evaluate("(2 < 3) + (2 >= 3) + (4 == 4) + (4 != 4)"), 2);
  EXPECT_TRUE(std::isinf(evaluate("inf")));
}

TEST(Formulas, ReportSyntaxErrors) {
  for (const auto& [text, part] :
       std::vector<std::pair<std::string, std::string>>{{"loss +", "at the end"},
                                                        {"2 loss", "at 'loss'"},
                                                        {"los", "did you mean 'loss'?"},
                                                        {"at(1)", "at ')'"},
                                                        {"(1", "at the end"},
                                                        {"loss[ring", "at the end"}}) {
    try {
      experiments::parse_formula(text);
      ADD_FAILURE() << text;
    } catch (const RuntimeError& error) {
      EXPECT_THAT(error.what(), HasSubstr(part));
    }
  }
}

TEST(Formulas, AggregateOverStepsAndSeeds) {
  ExperimentRun experiment("figure1", {.nodes = {4}});
  experiments::Row row;
  for (const double factor : {1.0, 3.0}) {
    experiments::RunResult run;
    for (long step = 0; step <= 40; step += 10) {
      LogRecord record;
      record.step = step;
      record.loss = factor * static_cast<double>(step);
      run.records.push_back(record);
    }
    row.runs.push_back(run);
  }
  experiment.panel().rows.push_back(row);
  EXPECT_EQ(experiment.evaluate("loss"), 80);
  EXPECT_EQ(experiment.evaluate("at(25, loss)"), 40);
  EXPECT_TRUE(std::isnan(experiment.evaluate("at(50, loss)")));
  EXPECT_EQ(experiment.evaluate("at(25, previous(loss))"), 20);
  EXPECT_EQ(experiment.evaluate("peak(loss)"), 120);
  EXPECT_EQ(experiment.evaluate("-peak(-at(10, loss))"), 10);
  EXPECT_NEAR(experiment.evaluate("stddev(loss)"), std::sqrt(3200), 1e-9);
  EXPECT_EQ(experiment.evaluate("mean(loss / at(10, loss))"), 4);
}

// Simulates a kill while the last of four runs is being saved.
TEST(Experiments, ResumeAfterInterruption) {
  const Program tacit;
  tacit.directory().write("rings.toml", rings);
  ASSERT_EQ(tacit({"compare", "rings.toml", "--out", "whole"}).code, 0);
  const auto path = tacit.directory().path();
  const std::string found = TempDirectory::read(path / "whole" / "findings.jsonl");
  std::size_t end = 0;
  for (int line = 0; line < 3; ++line) end = found.find('\n', end) + 1;
  tacit.directory().write("part/findings.jsonl.partial", found.substr(0, end + 40));
  tacit.directory().write("part/summary.json", "{}");
  ASSERT_EQ(tacit({"compare", "rings.toml", "--out", "part"}).code, 0);
  EXPECT_EQ(TempDirectory::read(path / "part" / "findings.jsonl"), found);
  EXPECT_EQ(TempDirectory::read(path / "part" / "rows.csv"),
            TempDirectory::read(path / "whole" / "rows.csv"));
  EXPECT_NE(tacit({"compare", "rings.toml", "--out", "part"}).code, 0)
      << "the experiment has already finished";
}

TEST(Experiments, RejectCachedResultsWithOldFormatVersion) {
  const Program tacit;
  tacit.directory().write("rings.toml", rings);
  tacit.directory().write("findings.jsonl.partial", "{\"key\":\"a\",\"found\":{}}\n");
  const ProcessResult result = tacit({"compare", "rings.toml", "--out", "."});
  EXPECT_EQ(result.code, 2);
  EXPECT_THAT(result.err, HasSubstr("has format version 1"));
  EXPECT_EQ(tacit({"compare", "rings.toml", "--out", ".", "--force"}).code, 0);
}

TEST(Experiments, RunFromFileAndCheckClaims) {
  const Program tacit;
  tacit.directory().write("rings.toml", rings);
  const ProcessResult result = tacit({"compare", "rings.toml", "--out", "results"});
  ASSERT_EQ(result.code, 0) << result.err;
  EXPECT_THAT(result.out, HasSubstr("consensus distance relative to the ring"));
  EXPECT_THAT(result.out, HasSubstr("as expected"));
  const auto directory = tacit.directory().path() / "results";
  EXPECT_THAT(TempDirectory::read(directory / "report.html"), HasSubstr("Does a ring need averages?"));
  const json found = json::parse(TempDirectory::read(directory / "summary.json"))["results"][0];
  EXPECT_EQ(found["rows"].size(), 2U);
  EXPECT_EQ(found["trials"], 2);
  EXPECT_TRUE(found["claims"][0]["as_expected"]);
  const json more =
      json::parse(tacit({"compare", "rings.toml", "--nodes", "6", "--steps", "20", "--json"}).out);
  EXPECT_EQ(more["results"][0]["nodes"], 6);
  EXPECT_EQ(more["results"][0]["steps"], 20);
}

TEST(Experiments, RejectsReplicaEvaluationWithoutATestSet) {
  const experiments::Experiment experiment = experiments::parse_experiment(
      R"toml(row = [{name = "a", method = "local", task = "quadratic", eval_replicas = true}])toml",
      "a.toml");
  const experiments::ExperimentOptions options;
  experiments::ResultPanel panel = make_panels(experiment, options).front();
  EXPECT_THAT([&] { prepare(panel); }, testing::ThrowsMessage<RuntimeError>(testing::HasSubstr("test set")));
}

TEST(Experiments, TunesRowsWithDifferentGridsSeparately) {
  const experiments::Experiment experiment = experiments::parse_experiment(R"toml(
task = "quadratic(dim=2)"
method = "parallel"
steps = 2
let.low = 0.0001
tune = "lr={let.low}..{4 * let.low}x3"
row = [{name = "small"}, {name = "large", let.low = 0.25}])toml",
                                                                           "grids.toml");
  const experiments::ExperimentOptions options;
  experiments::ResultPanel panel = make_panels(experiment, options).front();
  run_panel(panel, StopFlag());
  EXPECT_LT(panel.rows[0].tuned_value, 0.01);
  EXPECT_NEAR(panel.rows[1].tuned_value, 1, 1e-6);
}

// Without communication, each replica learns only its own classes.
TEST(Experiments, CanEvaluateReplicasInsteadOfTheirAverage) {
  const experiments::Experiment experiment = experiments::parse_experiment(R"toml(
task = "mlp(iid_fraction=0, samples=200, eval_samples=400)"
nodes = 5
steps = 100
row = [{name = "average", method = "local", schedule = "never"},
       {name = "replicas", method = "local", schedule = "never", eval_replicas = true},
       {name = "synchronous", method = "parallel"},
       {name = "synchronous replicas", method = "parallel", eval_replicas = true}])toml",
                                                                           "replicas.toml");
  const experiments::ExperimentOptions options;
  experiments::ResultPanel panel = make_panels(experiment, options).front();
  run_panel(panel, StopFlag());
  EXPECT_GT(experiments::parse_formula("loss[replicas] / loss[average]")({&panel}), 1.5);
  EXPECT_NEAR(experiments::parse_formula("loss[synchronous replicas] / loss[synchronous]")({&panel}), 1,
              1e-5);
}

TEST(Experiments, ReportInvalidLineBeforeTraining) {
  const auto with = [](const std::string& original, const std::string& replacement) {
    std::string text = rings;
    return text.replace(text.find(original), original.size(), replacement);
  };
  for (const auto& [text, part] : std::vector<std::pair<std::string, std::string>>{
           {with("steps = 40", "stepps = 40"),
            "rings.toml, line 4: unknown key 'stepps', did you mean 'steps'?"},
           {with("distance[ring]", "distance[rings]"), "line 19: unknown row 'rings', did you mean 'ring'?"},
           {with("steps / 10", "stops / 10"), "line 15: unknown variable 'stops'"},
           {with("gossip-ring", "gosip-ring"), "line 9: "},
           {with("nodes = 4", "nodes = "), "line 3: "},
           {with("\"quadratic\"", "\"quadratc\""), "did you mean 'quadratic'?"},
           {with("trials = 2", "validation = 0.1"), "line 5: "},
           {"title = \"nothing\"\n[[part]]\nname = \"empty\"\n", "add [[row]]"}}) {
    const Program tacit;
    tacit.directory().write("rings.toml", text);
    const ProcessResult result = tacit({"compare", "rings.toml"});
    EXPECT_EQ(result.code, 2) << text;
    EXPECT_THAT(result.err, HasSubstr(part));
    EXPECT_FALSE(std::filesystem::exists(tacit.directory().path() / "runs"));
  }
}

TEST(Experiments, RejectTaskFlag) {
  const Program tacit;
  tacit.directory().write("rings.toml", rings);
  const ProcessResult result = tacit({"compare", "rings.toml", "--task", "mlp"});
  EXPECT_EQ(result.code, 2);
  EXPECT_THAT(result.err, HasSubstr("--task cannot be used with an experiment file; set it in rings.toml"));
}

TEST(Experiments, BuiltinFilesParse) {
  for (const auto& builtin : experiments::builtin_experiments()) {
    EXPECT_EQ(ExperimentRun::load_builtin(builtin.name).title, builtin.title());
  }
  EXPECT_EQ(experiments::builtin_experiments().size(), 22U);
}

}  // namespace
}  // namespace tacit::experiment_test
