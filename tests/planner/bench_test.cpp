#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <unistd.h>

#include <cmath>
#include <nlohmann/json.hpp>

#include "base/error.h"
#include "mix_cost.h"
#include "planner/network_benchmark.h"
#include "process.h"
#include "simulator/backends.h"

namespace tacit::bench_test {
namespace {

using nlohmann::json;
using testing::HasSubstr;

NetworkProfile run_benchmark(const std::string& backend, const NetworkBenchmarkSettings& settings) {
  return benchmark_network(*backends().make(backend), settings);
}

const OperationCost& operation(const NetworkProfile& profile, const std::string& name) {
  for (const OperationCost& item : profile.operations) {
    if (item.name == name) return item;
  }
  throw RuntimeError("not measured: " + name);
}

TEST(NetworkBenchmark, RecoversSimulatedLinkParameters) {
  NetworkBenchmarkSettings settings;
  settings.max_bytes = 1 << 20;
  settings.topologies = {"ring", "one_peer"};
  const NetworkProfile profile = run_benchmark("sim(nodes=4, latency_us=70, gbit_per_s=2)", settings);
  const double byte_s = 4e-9;
  ASSERT_EQ(profile.edges.size(), 12U);
  for (const EdgeCost& edge : profile.edges) {
    EXPECT_NEAR(edge.latency_s, 70e-6, 1e-7);
    EXPECT_NEAR(edge.bytes_per_s, 1 / byte_s, 1e4);
  }
  const auto expect_line = [&](const std::string& name, double alpha_s, double messages) {
    const LinearCost line = operation(profile, name).line();
    EXPECT_NEAR(line.alpha_s, alpha_s, 1e-7) << name;
    EXPECT_NEAR(line.beta_s_per_byte, messages * byte_s, 1e-3 * byte_s) << name;
  };
  expect_line("mean", 140e-6, 1.5);  // 2 (n - 1) / n
  expect_line("ring", 70e-6, 2);
  expect_line("one_peer", 70e-6, 1);
}

TEST(NetworkBenchmark, BusFactorMatchesNcclTests) {
  NetworkBenchmarkSettings settings;
  settings.max_bytes = 64;
  const NetworkProfile profile = run_benchmark("sim(nodes=8)", settings);
  EXPECT_DOUBLE_EQ(operation(profile, "mean").bus_factor, 1.75);
  EXPECT_DOUBLE_EQ(operation(profile, "complete").bus_factor, 7);
  EXPECT_DOUBLE_EQ(operation(profile, "ring").bus_factor, 2);
  EXPECT_DOUBLE_EQ(operation(profile, "one_peer").bus_factor, 1);
}

TEST(NetworkBenchmark, MeasuresEverySizeOfEverySupportedTopology) {
  NetworkBenchmarkSettings settings;
  settings.max_bytes = 1024;
  settings.iterations = 1;
  const NetworkProfile profile = run_benchmark("threads(nodes=2)", settings);
  char name[64] = {};
  ASSERT_EQ(gethostname(name, sizeof name - 1), 0);
  EXPECT_THAT(profile.hosts, testing::ElementsAre(name, name));
  EXPECT_EQ(profile.edges.size(), 2U);
  EXPECT_GT(profile.operations.size(), 8U);
  for (const OperationCost& item : profile.operations) {
    EXPECT_EQ(item.sizes.size(), 5U) << item.name;  // 4, 16, 64, 256, 1024
    for (const SizeCost& size : item.sizes) EXPECT_GT(size.time_s, 0) << item.name;
  }
  EXPECT_THAT(profile.notes, testing::ElementsAre(HasSubstr("random: degree=4 needs at least 5 nodes")));
}

TEST(NetworkBenchmark, SkipsSlowSizesAndReportsWhy) {
  NetworkBenchmarkSettings settings;
  settings.seconds = 1e-9;
  settings.max_bytes = 1 << 16;
  settings.topologies = {"ring"};
  const NetworkProfile profile = run_benchmark("threads(nodes=2)", settings);
  for (const OperationCost& item : profile.operations) {
    EXPECT_EQ(item.sizes.size(), 1U);
    EXPECT_THAT(item.skip_reason, HasSubstr("buffers of 16 bytes take more than"));
  }
}

TEST(NetworkBenchmark, MeasuresOnlyAllReduceOnSingleNode) {
  NetworkBenchmarkSettings settings;
  settings.max_bytes = 64;
  const NetworkProfile profile = run_benchmark("threads(nodes=1)", settings);
  EXPECT_TRUE(profile.edges.empty());
  ASSERT_EQ(profile.operations.size(), 1U);
  EXPECT_EQ(profile.operations.front().bus_factor, 0);
}

TEST(NetworkBenchmark, RejectsUnsupportedNamedTopology) {
  NetworkBenchmarkSettings settings;
  settings.topologies = {"hypercube"};
  settings.max_bytes = 64;
  EXPECT_THROW(run_benchmark("threads(nodes=3)", settings), RuntimeError);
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

const std::vector<std::string> small_net = {"net",          "--backend", "sim(nodes=2)", "--sizes", "4..4K",
                                            "--iterations", "1",         "--topology",   "one_peer"};

std::vector<std::string> with(std::vector<std::string> args, const std::vector<std::string>& extra) {
  args.insert(args.end(), extra.begin(), extra.end());
  return args;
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
  const Program bench("-bench");
  const ProcessResult result = bench(with(small_net, {"--json"}));
  EXPECT_EQ(result.code, 0) << result.err;
  expect_document(json::parse(result.out));
}

TEST(Bench, NetWritesJsonFileAndPrintsTable) {
  const Program bench("-bench");
  const ProcessResult result = bench(with(small_net, {"--json", "net.json"}));
  EXPECT_EQ(result.code, 0) << result.err;
  EXPECT_THAT(result.out, HasSubstr("busbw GB/s"));
  EXPECT_THAT(result.out, HasSubstr("latency, us"));
  expect_document(json::parse(TempDirectory::read(bench.directory().path() / "net.json")));
}

TEST(Bench, MixReportsFractionOfMemoryBandwidth) {
  const Program bench("-bench");
  const json document = json::parse(bench({"mix", "--size", "64K", "--json"}).out);
  EXPECT_GT(document["memory_bytes_per_s"], 0);
  ASSERT_EQ(document["costs"].size(), 5U);
  EXPECT_EQ(document["costs"][0]["name"], "mix 1");
  EXPECT_EQ(document["costs"][0]["traffic_bytes"], 3 * 65536);
  EXPECT_GT(document["costs"][0]["memory_bandwidth_fraction"], 0);
}

void expect_rejected(const std::vector<std::string>& args, const std::string& message) {
  const ProcessResult result = Program("-bench")(args);
  EXPECT_EQ(result.code, 2);
  EXPECT_THAT(result.err, HasSubstr(message));
  EXPECT_EQ(result.out, "");
}

TEST(Bench, RejectsInvalidArguments) {
  expect_rejected({}, "'net' or 'mix'");
  expect_rejected({"disk"}, "disk");
  expect_rejected({"net", "--sizes", "4..lots"}, "expected a size in bytes");
  expect_rejected({"net", "--sizes", "64..4"}, "sizes must be ascending and at least 4 bytes");
  expect_rejected({"net", "--topologie", "ring"}, "--topologie");
  expect_rejected({"net", "--topology", "rink"}, "did you mean 'ring'?");
  expect_rejected({"mix", "--size", "1"}, "at least 4 bytes, got 0");
}

}  // namespace
}  // namespace tacit::bench_test
