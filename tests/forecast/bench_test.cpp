#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <unistd.h>

#include <cmath>
#include <nlohmann/json.hpp>

#include "base/error.h"
#include "forecast/mix_cost.h"
#include "forecast/survey_file.h"
#include "program.h"

namespace tacit::bench_test {
namespace {

using nlohmann::json;
using testing::HasSubstr;

Survey surveyed(const std::string& world, const SurveySettings& settings) {
  return survey(*worlds().make(world), settings);
}

const OperationCost& operation(const Survey& found, const std::string& name) {
  for (const OperationCost& one : found.operations) {
    if (one.name == name) return one;
  }
  throw Error("not measured: " + name);
}

TEST(NetworkBenchmark, RecoversSimulatedLinkParameters) {
  SurveySettings settings;
  settings.largest = 1 << 20;
  settings.topologies = {"ring", "one_peer"};
  const Survey found = surveyed("sim(nodes=4, latency_us=70, gbit_per_s=2)", settings);
  const double byte_s = 4e-9;
  ASSERT_EQ(found.edges.size(), 12U);
  for (const EdgeCost& edge : found.edges) {
    EXPECT_NEAR(edge.latency_s, 70e-6, 1e-7);
    EXPECT_NEAR(edge.bytes_per_s, 1 / byte_s, 1e4);
  }
  const auto expect_line = [&](const std::string& name, double alpha_s, double messages) {
    const LinearCost line = operation(found, name).line();
    EXPECT_NEAR(line.alpha_s, alpha_s, 1e-7) << name;
    EXPECT_NEAR(line.beta_s_per_byte, messages * byte_s, 1e-3 * byte_s) << name;
  };
  expect_line("mean", 140e-6, 1.5);  // 2 (n - 1) / n
  expect_line("ring", 70e-6, 2);
  expect_line("one_peer", 70e-6, 1);
}

TEST(NetworkBenchmark, BusFactorMatchesNcclTests) {
  SurveySettings settings;
  settings.largest = 64;
  const Survey found = surveyed("sim(nodes=8)", settings);
  EXPECT_DOUBLE_EQ(operation(found, "mean").bus_factor, 1.75);
  EXPECT_DOUBLE_EQ(operation(found, "complete").bus_factor, 7);
  EXPECT_DOUBLE_EQ(operation(found, "ring").bus_factor, 2);
  EXPECT_DOUBLE_EQ(operation(found, "one_peer").bus_factor, 1);
}

TEST(NetworkBenchmark, MeasuresEverySizeOfEverySupportedTopology) {
  SurveySettings settings;
  settings.largest = 1024;
  settings.iterations = 1;
  const Survey found = surveyed("threads(nodes=2)", settings);
  char name[64] = {};
  ASSERT_EQ(gethostname(name, sizeof name - 1), 0);
  EXPECT_THAT(found.hosts, testing::ElementsAre(name, name));
  EXPECT_EQ(found.edges.size(), 2U);
  EXPECT_GT(found.operations.size(), 8U);
  for (const OperationCost& one : found.operations) {
    EXPECT_EQ(one.sizes.size(), 5U) << one.name;  // 4, 16, 64, 256, 1024
    for (const SizeCost& size : one.sizes) EXPECT_GT(size.time_s, 0) << one.name;
  }
  EXPECT_THAT(found.remarks, testing::ElementsAre(HasSubstr("random: degree=4 needs at least 5 nodes")));
}

TEST(NetworkBenchmark, SkipsSlowSizesAndReportsWhy) {
  SurveySettings settings;
  settings.seconds = 1e-9;
  settings.largest = 1 << 16;
  settings.topologies = {"ring"};
  const Survey found = surveyed("threads(nodes=2)", settings);
  for (const OperationCost& one : found.operations) {
    EXPECT_EQ(one.sizes.size(), 1U);
    EXPECT_THAT(one.left_out, HasSubstr("buffers of 16 bytes take more than"));
  }
}

TEST(NetworkBenchmark, MeasuresOnlyAllReduceOnSingleNode) {
  SurveySettings settings;
  settings.largest = 64;
  const Survey found = surveyed("threads(nodes=1)", settings);
  EXPECT_TRUE(found.edges.empty());
  ASSERT_EQ(found.operations.size(), 1U);
  EXPECT_EQ(found.operations.front().bus_factor, 0);
}

TEST(NetworkBenchmark, RejectsUnsupportedNamedTopology) {
  SurveySettings settings;
  settings.topologies = {"hypercube"};
  settings.largest = 64;
  EXPECT_THROW(surveyed("threads(nodes=3)", settings), Error);
}

TEST(NetworkBenchmark, FitsLineAcrossOrdersOfMagnitude) {
  const LinearCost line =
      fit({{4, 2e-6 + 4e-9, 1}, {4096, 2e-6 + 4096e-9, 1}, {1 << 28, 2e-6 + (1 << 28) * 1e-9, 1}});
  EXPECT_NEAR(line.alpha_s, 2e-6, 1e-12);
  EXPECT_NEAR(line.beta_s_per_byte, 1e-9, 1e-15);
}

TEST(NetworkBenchmark, FitHasNonNegativeCoefficients) {
  const LinearCost steep = fit({{4, 1e-9, 1}, {64, 1e-6, 1}});
  EXPECT_EQ(steep.alpha_s, 0);
  EXPECT_GT(steep.beta_s_per_byte, 0);
  const LinearCost falling = fit({{4, 1e-6, 1}, {64, 1e-9, 1}});
  EXPECT_EQ(falling.beta_s_per_byte, 0);
  EXPECT_GT(falling.alpha_s, 0);
  EXPECT_EQ(fit({}).alpha_s, 0);
  EXPECT_EQ(fit({{4, 1e-6, 1}}).beta_s_per_byte, 0);
}

const std::vector<std::string> small_net = {"bench", "net",          "--world", "sim(nodes=2)", "--sizes",
                                            "4..4K", "--iterations", "1",       "--topology",   "one_peer"};

std::vector<std::string> with(std::vector<std::string> words, const std::vector<std::string>& more) {
  words.insert(words.end(), more.begin(), more.end());
  return words;
}

void expect_document(const json& document) {
  EXPECT_EQ(document["format"], 2);
  EXPECT_EQ(document["backend"], "sim(nodes=2)");
  EXPECT_EQ(document["nodes"], 2);
  EXPECT_EQ(document["hosts"].size(), 2U);
  EXPECT_EQ(document["edges"][0]["from"], 0);
  EXPECT_EQ(document["edges"][0]["to"], 1);
  EXPECT_NEAR(document["edges"][0]["latency_s"], 50e-6, 1e-7);
  const json& mean = document["operations"][0];
  EXPECT_EQ(mean["name"], "mean");
  EXPECT_NEAR(mean["alpha_s"], 100e-6, 1e-7);
  EXPECT_EQ(mean["sizes"].size(), 6U);
  EXPECT_EQ(mean["sizes"][5]["bytes"], 4096);
  const double busbw = mean["sizes"][5]["busbw_bytes_per_s"];
  EXPECT_NEAR(busbw, 4096 / mean["sizes"][5]["time_s"].get<double>(), 1);
  EXPECT_EQ(document["operations"][1]["name"], "one_peer");
}

TEST(Bench, NetPrintsJson) {
  const Program tacit;
  const Ran ran = tacit(with(small_net, {"--json"}));
  EXPECT_EQ(ran.code, 0) << ran.err;
  expect_document(json::parse(ran.out));
}

TEST(Bench, NetWritesJsonFileAndPrintsTable) {
  const Program tacit;
  const Ran ran = tacit(with(small_net, {"--json", "net.json"}));
  EXPECT_EQ(ran.code, 0) << ran.err;
  EXPECT_THAT(ran.out, HasSubstr("busbw GB/s"));
  EXPECT_THAT(ran.out, HasSubstr("latency, us"));
  expect_document(json::parse(ScratchFolder::read(tacit.folder().path() / "net.json")));
}

TEST(Bench, MixReportsFractionOfMemoryBandwidth) {
  const Program tacit;
  const json document = json::parse(tacit({"bench", "mix", "--size", "64K", "--json"}).out);
  EXPECT_GT(document["memory_bytes_per_s"], 0);
  ASSERT_EQ(document["costs"].size(), 5U);
  EXPECT_EQ(document["costs"][0]["name"], "mix 1");
  EXPECT_EQ(document["costs"][0]["traffic_bytes"], 3 * 65536);
  EXPECT_GT(document["costs"][0]["memory_bandwidth_fraction"], 0);
}

void expect_refused(const std::vector<std::string>& words, const std::string& part) {
  const Ran ran = Program()(words);
  EXPECT_EQ(ran.code, 2);
  EXPECT_THAT(ran.err, HasSubstr(part));
  EXPECT_EQ(ran.out, "");
}

TEST(Bench, RejectsInvalidArguments) {
  expect_refused({"bench"}, "'net' or 'mix'");
  expect_refused({"bench", "disk"}, "'disk'");
  expect_refused({"bench", "net", "--sizes", "4..lots"}, "expected a size in bytes");
  expect_refused({"bench", "net", "--sizes", "64..4"}, "sizes must be ascending and at least 4 bytes");
  expect_refused({"bench", "net", "--topologie", "ring"}, "--topologie");
  expect_refused({"bench", "net", "--topology", "rink"}, "did you mean 'ring'?");
  expect_refused({"bench", "mix", "--size", "1"}, "at least 4 bytes, got 0");
}

}  // namespace
}  // namespace tacit::bench_test
