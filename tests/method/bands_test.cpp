// Compares final results on the mlp task with 16 nodes against the reference implementation
// (tests/golden/bands.py).
#include <gtest/gtest.h>

#include <algorithm>
#include <cctype>
#include <stdexcept>
#include <string>
#include <vector>

#include "golden.h"
#include "harness.h"

namespace tacit::test::bands_test {
namespace {

using Json = nlohmann::json;

std::vector<std::string> names() {
  std::vector<std::string> all;
  for (const Json& method : golden("bands.json", "methods")) all.push_back(method.at("name"));
  return all;
}

Json find_entry(const std::string& section, const std::string& name) {
  for (Json& entry : golden("bands.json", section)) {
    if (entry.at("name") == name) return entry;
  }
  throw std::runtime_error("bands.json has no entry for " + name);
}

std::string recipe_of(const Json& method, long seed) {
  Recipe recipe;
  for (const auto& [key, value] : method.at("recipe").items()) {
    set(recipe, key, value.is_string() ? value.get<std::string>() : value.dump());
  }
  recipe.seed = seed;
  return print(recipe);
}

// The final metrics of a method, averaged over seeds.
struct FinalMetrics {
  double loss = 0, accuracy = 0, consensus = 0, averages = 0;
};

FinalMetrics final_metrics(const Json& method) {
  const long steps = golden("bands.json", "steps");
  const std::string backend = fmt::format("sim(nodes={})", golden("bands.json", "nodes").get<int>());
  const auto seeds = golden("bands.json", "seeds").get<std::vector<long>>();
  const double weight = 1.0 / static_cast<double>(seeds.size());
  FinalMetrics end;
  for (const long seed : seeds) {
    const RunResult result = run_case({recipe_of(method, seed), method.at("task"), backend, steps, steps});
    const LogRecord& last = result.records.back();
    end.loss += weight * last.loss;
    end.accuracy += weight * last.accuracy;
    end.consensus += weight * last.consensus;
    end.averages += weight * static_cast<double>(last.averages);
  }
  return end;
}

void expect_inside(const Json& band, double value, const char* label) {
  EXPECT_GE(value, band.at("low").get<double>()) << label;
  EXPECT_LE(value, band.at("high").get<double>()) << label;
}

class EveryMethod : public testing::TestWithParam<std::string> {};

TEST_P(EveryMethod, EndsInsideTheReferenceBand) {
  const Json method = find_entry("methods", GetParam());
  const FinalMetrics end = final_metrics(method);
  expect_inside(method.at("loss"), end.loss, "loss");
  expect_inside(method.at("accuracy"), end.accuracy, "accuracy");
  expect_inside(method.at("gap"), end.loss - method.at("parallel").get<double>(),
                "loss relative to parallel SGD");
  expect_inside(method.at("consensus"), end.consensus, "consensus distance");
  expect_inside(method.at("averages"), end.averages, "global averages");
}

std::string test_name(const testing::TestParamInfo<std::string>& info) {
  std::string name = info.param;
  const auto is_other = [](unsigned char c) { return std::isalnum(c) == 0; };
  std::replace_if(name.begin(), name.end(), is_other, '_');
  return name;
}

INSTANTIATE_TEST_SUITE_P(Bands, EveryMethod, testing::ValuesIn(names()), test_name);

double mean(const Json& entry, const char* quantity) {
  return entry.at(quantity).at("mean");
}

TEST(Bands, SignWithoutFeedbackEndsFarOutsideTheBandOfSign) {
  const Json with = find_entry("methods", "gradients as sign");
  const Json without = find_entry("failures", "sign without feedback");
  EXPECT_GT(mean(without, "loss"), with.at("loss").at("high").get<double>() + 0.1);
  EXPECT_LT(mean(without, "accuracy"), with.at("accuracy").at("low").get<double>() - 0.05);
}

TEST(Bands, GradientGossipDriftsMoreThanNoCommunication) {
  const Json drifts = find_entry("failures", "gossip of gradients");
  EXPECT_GT(mean(drifts, "consensus"), mean(find_entry("failures", "alone"), "consensus"));
  EXPECT_GT(mean(drifts, "consensus"), 100 * mean(find_entry("methods", "gossip on ring"), "consensus"));
}

TEST(Bands, TwoMeansWithoutAveragingIsNoBetterThanNoCommunication) {
  const Json two_means = find_entry("failures", "two_means without averages");
  const Json alone = find_entry("failures", "alone");
  EXPECT_GE(mean(two_means, "consensus"), mean(alone, "consensus"));
  EXPECT_GT(mean(two_means, "loss"), alone.at("loss").at("low").get<double>());
}

TEST(Bands, BothCorrectionsBeatGossipOnNonIidData) {
  const double gossip = mean(find_entry("methods", "gossip on non-IID data"), "loss");
  for (const char* correction : {"d2", "tracking"}) {
    EXPECT_LT(find_entry("methods", correction).at("loss").at("high").get<double>(), gossip) << correction;
  }
}

}  // namespace
}  // namespace tacit::test::bands_test
