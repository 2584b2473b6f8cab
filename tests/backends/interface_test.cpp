#include "backends/interface.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "error_of.h"
#include "variables.h"

namespace tacit::interface_test {
namespace {

using testing::ElementsAre;
using testing::HasSubstr;
using testing::IsEmpty;

const std::vector<Interface> examples = {{"lo", "127.0.0.1", true},
                                         {"eth0", "10.0.0.1", false},
                                         {"eth10", "10.1.0.1", false},
                                         {"ib0", "10.2.0.1", false},
                                         {"docker0", "172.17.0.1", false}};

std::vector<std::string> allowed(const std::string& filter) {
  std::vector<std::string> names;
  for (const Interface& entry : filter_interfaces(examples, filter)) names.push_back(entry.name);
  return names;
}

std::string error_message(const std::string& filter, const std::string& master,
                          const test::Variables& variables = {}) {
  return test::error_of([&] { return choose_interface(filter, master, test::environment_of(variables)); });
}

Interface chosen(const std::string& filter, const std::string& master,
                 const test::Variables& variables = {}) {
  return choose_interface(filter, master, test::environment_of(variables));
}

TEST(Interface, FilterMatchesPrefixesInOrder) {
  EXPECT_THAT(allowed("eth"), ElementsAre("eth0", "eth10"));
  EXPECT_THAT(allowed("ib,eth1"), ElementsAre("ib0", "eth10"));
  EXPECT_THAT(allowed("wlan"), IsEmpty());
}

TEST(Interface, FilterMatchesExactNames) {
  EXPECT_THAT(allowed("=eth10"), ElementsAre("eth10"));
  EXPECT_THAT(allowed("=eth"), IsEmpty());
}

TEST(Interface, FilterExcludesNames) {
  EXPECT_THAT(allowed("^docker,lo"), ElementsAre("eth0", "eth10", "ib0"));
  EXPECT_THAT(allowed("^=eth,lo"), ElementsAre("eth0", "eth10", "ib0", "docker0"));
}

TEST(Interface, UsesLoopbackOnASingleHost) {
  for (const char* master : {"", "127.0.0.1", "localhost", "::1", "127.0.1.1"}) {
    const Interface found = chosen("", master);
    EXPECT_TRUE(found.loopback) << master;
    EXPECT_EQ(found.address, "127.0.0.1") << master;
  }
}

TEST(Interface, LoopbackMasterOverridesTheFilter) {
  for (const Interface& entry : list_interfaces()) {
    EXPECT_TRUE(chosen("", "127.0.0.1", {{"NCCL_SOCKET_IFNAME", entry.name}}).loopback) << entry.name;
  }
}

TEST(Interface, LocalMasterAddressSelectsItsInterface) {
  for (const Interface& entry : list_interfaces()) {
    if (entry.loopback) continue;
    const Interface found = chosen("", entry.address);
    EXPECT_EQ(found.name, entry.name);
    EXPECT_EQ(found.address, entry.address);
  }
}

TEST(Interface, UsesTheRequestedInterface) {
  const Interface lo = chosen("", "");
  EXPECT_EQ(chosen("=" + lo.name, "").name, lo.name);
  EXPECT_EQ(chosen("", "", {{"TACIT_SOCKET_IFNAME", lo.name}, {"GLOO_SOCKET_IFNAME", "nosuch"}}).name,
            lo.name);
  EXPECT_EQ(chosen(lo.name, "", {{"TACIT_SOCKET_IFNAME", "nosuch"}}).name, lo.name);
}

TEST(Interface, UnknownInterfaceErrorListsTheAvailableOnes) {
  EXPECT_THAT(error_message("nosuch7", "127.0.0.1"),
              testing::AllOf(HasSubstr("interface=nosuch7"), HasSubstr("available interfaces"),
                             HasSubstr("(127.0.0.1)")));
  for (const char* name : {"TACIT_SOCKET_IFNAME", "GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"}) {
    EXPECT_THAT(error_message("", "", {{name, "nosuch7"}}), HasSubstr(std::string(name) + "=nosuch7"));
  }
}

TEST(Interface, RejectsAnUnresolvableMaster) {
  EXPECT_THAT(error_message("", "no-such-host.invalid"),
              HasSubstr("cannot resolve the master 'no-such-host.invalid'"));
}

TEST(Interface, ReplacesALoopbackMasterWithTheChosenAddress) {
  const Interface outer{"eth0", "10.0.0.1", false};
  EXPECT_THAT(master_addresses("127.0.1.1", outer), ElementsAre("10.0.0.1"));
  EXPECT_THAT(master_addresses("10.0.0.9", outer), ElementsAre("10.0.0.9"));
  EXPECT_THAT(master_addresses("localhost", {"lo", "127.0.0.1", true}), ElementsAre("127.0.0.1"));
}

}  // namespace
}  // namespace tacit::interface_test
