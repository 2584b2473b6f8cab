// Tests reading the output of `tacit bench net` and converting it to a simulated network.
#include "forecast/survey_file.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <fstream>
#include <nlohmann/json.hpp>

#include "base/error.h"
#include "scratch_folder.h"

namespace tacit::test::survey_file_test {
namespace {

using testing::HasSubstr;

nlohmann::ordered_json surveyed(const std::string& world) {
  SurveySettings settings;
  settings.largest = 1 << 20;
  settings.topologies = {"ring"};
  return json_of(survey(*worlds().make(world), settings), world);
}

Survey read_back(const nlohmann::ordered_json& document) {
  const ScratchFolder folder;
  std::ofstream(folder.path() / "net.json") << document;
  return read_survey(folder.path() / "net.json");
}

std::string refusal(const nlohmann::ordered_json& document) {
  try {
    (void)fabric_of(read_back(document));
    return "none";
  } catch (const Error& error) {
    return error.what();
  }
}

TEST(NetworkProfileFile, RoundTripsMeasuredNetwork) {
  const Fabric found = fabric_of(read_back(surveyed("sim(nodes=4, latency_us=70, gbit_per_s=2)")));
  EXPECT_EQ(found.host, 1);
  EXPECT_NEAR(found.between.latency_s, 70e-6, 1e-7);
  EXPECT_NEAR(found.between.s_per_byte, 4e-9, 1e-12);
  EXPECT_NEAR(found.all_reduce_s({0, 1, 4}, 1e6), 140e-6 + 1.5 * 1e6 * 4e-9, 1e-6);
}

TEST(NetworkProfileFile, SeparatesIntraHostAndInterHostLinks) {
  auto document = surveyed("sim(nodes=4, nodes_per_host=2, latency_us=70, gbit_per_s=2, host_gbit_per_s=50)");
  document["hosts"] = {"a", "a", "b", "b"};
  const Fabric found = fabric_of(read_back(document));
  EXPECT_EQ(found.host, 2);
  EXPECT_NEAR(found.between.s_per_byte, 4e-9, 1e-12);
  EXPECT_NEAR(found.inside.s_per_byte, 0.16e-9, 1e-12);
  document["hosts"] = {"a", "b", "a", "b"};  // a host's ranks must be consecutive
  EXPECT_EQ(fabric_of(read_back(document)).host, 1);
}

TEST(NetworkProfileFile, ErrorNamesInvalidField) {
  const auto good = surveyed("sim(nodes=2)");
  auto bad = good;
  bad["format"] = 1;
  EXPECT_THAT(refusal(bad), HasSubstr("unsupported format 1, expected 2"));
  bad = good;
  bad.erase("edges");
  EXPECT_THAT(refusal(bad), HasSubstr("missing field `edges`"));
  bad = good;
  bad["edges"][1].erase("latency_s");
  EXPECT_THAT(refusal(bad), HasSubstr("edges[1]: missing field `latency_s`"));
  bad = good;
  bad["edges"][0]["bandwidth_bytes_per_s"] = 0;
  EXPECT_THAT(refusal(bad), HasSubstr("from 0 to 1 has a bandwidth of 0"));
  bad = good;
  bad["edges"][0]["to"] = 9;
  EXPECT_THAT(refusal(bad), HasSubstr("node 9"));
  bad["hosts"] = "many";
  EXPECT_THAT(refusal(bad), HasSubstr("hosts must be a list"));
  EXPECT_THAT(refusal(surveyed("sim(nodes=1)")), HasSubstr("at least two"));
  EXPECT_THROW((void)read_survey("/nowhere/net.json"), Error);
}

}  // namespace
}  // namespace tacit::test::survey_file_test
