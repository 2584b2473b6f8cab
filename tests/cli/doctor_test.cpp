#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cstdlib>
#include <filesystem>
#include <nlohmann/json.hpp>

#include "process.h"
#include "variables.h"

namespace tacit::doctor_test {
namespace {

using nlohmann::json;
using testing::HasSubstr;

// Returns the "network" section of `tacit doctor --json` with these environment variables set.
json network_with_env(const Program& tacit, const test::Variables& variables) {
  for (const auto& [name, value] : variables) setenv(name.c_str(), value.c_str(), 1);
  const ProcessResult result = tacit({"doctor", "--json"});
  for (const auto& [name, value] : variables) unsetenv(name.c_str());
  return json::parse(result.out)["network"];
}

TEST(Doctor, ReportsRankFromEnvironment) {
  const Program tacit;
  const json network =
      network_with_env(tacit, {{"RANK", "1"}, {"WORLD_SIZE", "2"}, {"MASTER_ADDR", "127.0.0.1"}});
  EXPECT_EQ(network["identity"]["rank"], 1);
  EXPECT_EQ(network["identity"]["master"], "127.0.0.1");
  EXPECT_EQ(network["tcp"]["selected_interface"]["address"], "127.0.0.1");
  const json incomplete = network_with_env(tacit, {{"RANK", "1"}});
  EXPECT_THAT(incomplete["identity"]["error"], HasSubstr("WORLD_SIZE is not"));
}

TEST(Doctor, ReportsInterfacesAndOverride) {
  const Program tacit;
  const json tcp = network_with_env(tacit, {{"TACIT_SOCKET_IFNAME", "nosuch7"}})["tcp"];
  EXPECT_FALSE(tcp["interfaces"].empty());
  EXPECT_EQ(tcp["interface_override"], "TACIT_SOCKET_IFNAME=nosuch7");
  EXPECT_THAT(tcp["selected_interface"]["error"], HasSubstr("TACIT_SOCKET_IFNAME=nosuch7: no "));
}

TEST(Doctor, ChecksSecretFilePermissions) {
  const Program tacit;
  EXPECT_EQ(network_with_env(tacit, {})["tcp"]["secret"]["configured"], false);
  const std::filesystem::path file = tacit.directory().write("secret", std::string(63, '0') + "1\n");
  const test::Variables named = {{"TACIT_SECRET_FILE", file.string()}};
  std::filesystem::permissions(file, std::filesystem::perms(0640));
  EXPECT_THAT(network_with_env(tacit, named)["tcp"]["secret"]["error"], HasSubstr("chmod 600"));
  std::filesystem::permissions(file, std::filesystem::perms(0600));
  EXPECT_EQ(network_with_env(tacit, named)["tcp"]["secret"]["source"], "TACIT_SECRET_FILE");
}

}  // namespace
}  // namespace tacit::doctor_test
