// Tests reading the output of `tacit-bench net` and converting it to a simulated network.
#include "planner/network_profile.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <fstream>
#include <nlohmann/json.hpp>

#include "base/error.h"
#include "planner/network_benchmark.h"
#include "simulator/backends.h"
#include "temp_directory.h"

namespace tacit::test::survey_file_test {
namespace {

using testing::HasSubstr;

nlohmann::ordered_json benchmark_json(const std::string& backend) {
  NetworkBenchmarkSettings settings;
  settings.max_bytes = 1 << 20;
  settings.topologies = {"ring"};
  return json_of(benchmark_network(*backends().make(backend), settings), backend);
}

NetworkProfile read_back(const nlohmann::ordered_json& document) {
  const TempDirectory directory;
  std::ofstream(directory.path() / "net.json") << document;
  return read_network_profile(directory.path() / "net.json");
}

std::string error_message(const nlohmann::ordered_json& document) {
  try {
    (void)to_network_model(read_back(document));
    return "none";
  } catch (const RuntimeError& error) {
    return error.what();
  }
}

TEST(NetworkProfileFile, RoundTripsMeasuredNetwork) {
  const NetworkModel network =
      to_network_model(read_back(benchmark_json("sim(nodes=4, latency_us=70, gbit_per_s=2)")));
  EXPECT_EQ(network.nodes_per_host, 1);
  EXPECT_NEAR(network.inter_host.latency_s, 70e-6, 1e-7);
  EXPECT_NEAR(network.inter_host.s_per_byte, 4e-9, 1e-12);
  EXPECT_NEAR(network.all_reduce_s({0, 1, 4}, 1e6), 140e-6 + 1.5 * 1e6 * 4e-9, 1e-6);
}

TEST(NetworkProfileFile, SeparatesIntraHostAndInterHostLinks) {
  auto document =
      benchmark_json("sim(nodes=4, nodes_per_host=2, latency_us=70, gbit_per_s=2, host_gbit_per_s=50)");
  document["hosts"] = {"a", "a", "b", "b"};
  const NetworkModel network = to_network_model(read_back(document));
  EXPECT_EQ(network.nodes_per_host, 2);
  EXPECT_NEAR(network.inter_host.s_per_byte, 4e-9, 1e-12);
  EXPECT_NEAR(network.intra_host.s_per_byte, 0.16e-9, 1e-12);
  document["hosts"] = {"a", "b", "a", "b"};  // a host's ranks must be consecutive
  EXPECT_EQ(to_network_model(read_back(document)).nodes_per_host, 1);
}

TEST(NetworkProfileFile, ErrorNamesInvalidField) {
  const auto good = benchmark_json("sim(nodes=2)");
  auto bad = good;
  bad["format"] = 1;
  EXPECT_THAT(error_message(bad), HasSubstr("unsupported format 1, expected 2"));
  bad = good;
  bad.erase("edges");
  EXPECT_THAT(error_message(bad), HasSubstr("missing field `edges`"));
  bad = good;
  bad["edges"][1].erase("latency_s");
  EXPECT_THAT(error_message(bad), HasSubstr("edges[1]: missing field `latency_s`"));
  bad = good;
  bad["edges"][0]["bandwidth_bytes_per_s"] = 0;
  EXPECT_THAT(error_message(bad), HasSubstr("from 0 to 1 has a bandwidth of 0"));
  bad = good;
  bad["edges"][0]["to"] = 9;
  EXPECT_THAT(error_message(bad), HasSubstr("node 9"));
  bad["hosts"] = "many";
  EXPECT_THAT(error_message(bad), HasSubstr("hosts must be a list"));
  EXPECT_THAT(error_message(benchmark_json("sim(nodes=1)")), HasSubstr("at least two"));
  EXPECT_THROW((void)read_network_profile("/nowhere/net.json"), RuntimeError);
}

}  // namespace
}  // namespace tacit::test::survey_file_test
