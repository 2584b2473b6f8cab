#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "launcher/launch.h"
#include "process.h"

namespace tacit::launch::host_list_test {
namespace {

using testing::ElementsAre;
using testing::HasSubstr;

const std::string local_name = "front.cluster";

Settings settings_for(const std::string& hosts, std::optional<int> processes = {}) {
  Settings settings;
  settings.local_host_name = local_name;
  settings.processes = processes;
  if (!hosts.empty()) settings.hosts = parse_hosts(hosts);
  return settings;
}

TEST(HostList, ParsesNamesAndSlots) {
  EXPECT_EQ(parse_hosts("a:2,b"), (std::vector<Host>{{"a", 2}, {"b", 1}}));
  EXPECT_EQ(parse_hosts("10.0.0.1:4, ann@node-7.lan:1"),
            (std::vector<Host>{{"10.0.0.1", 4}, {"ann@node-7.lan", 1}}));
  EXPECT_EQ(parse_hosts("[fe80::1]:2,bob@[::2]"), (std::vector<Host>{{"fe80::1", 2}, {"bob@::2", 1}}));
}

TEST(HostList, RejectsMalformedEntries) {
  const std::vector<std::pair<std::string, std::string>> cases = {
      {"", "missing host name"},
      {"a,,b", "missing host name"},
      {":3", "missing host name"},
      {"a:0", "slots must be an integer from 1 to 65536, got '0'"},
      {"a:two", "got 'two'"},
      {"a:", "got ''"},
      {"a:2:3", "write an IPv6 address as [a:2:3]"},
      {"[::1", "is missing a ']'"},
      {"[::1]2", "must be host or host:slots"},
      {"-oProxyCommand=x", "is not a valid host name"},
      {"a;b", "is not a valid host name"},
      {"a:2,b,a", "host a is listed twice"},
      {"ann@a,bob@a", "host bob@a is listed twice"},
  };
  for (const auto& [text, part] : cases) {
    EXPECT_THAT(error_or_empty([&, hosts = text] { parse_hosts(hosts); }), HasSubstr(part)) << text;
  }
}

TEST(Hostfile, ParsesOneHostPerLine) {
  const std::string text = "# the cluster\n\na\nb slots=3  # twice as fast\r\n\tc:2\nd\tslots=4";
  EXPECT_EQ(parse_hostfile(text, "hosts"), (std::vector<Host>{{"a", 1}, {"b", 3}, {"c", 2}, {"d", 4}}));
}

TEST(Hostfile, ErrorsNameTheLine) {
  const std::vector<std::pair<std::string, std::string>> cases = {
      {"a\nb cpus=3\n", "hosts:2: cannot parse 'cpus=3'"},
      {"a\n\nb slots=x\n", "hosts:3: host b: slots must be"},
      {"a:2 slots=3\n", "hosts:1: the slots of host a are given twice"},
      {"a slots=2 slots=3\n", "hosts:1: the slots of host a are given twice"},
      {"a\na\n", "hosts: host a is listed twice"},
      {"# empty\n", "hosts: no hosts are listed"},
  };
  for (const auto& [text, part] : cases) {
    EXPECT_THAT(error_or_empty([&, lines = text] { parse_hostfile(lines, "hosts"); }), HasSubstr(part))
        << text;
  }
}

TEST(HostList, DetectsLocalHost) {
  for (const char* name : {"localhost", "127.0.0.1", "[::1]", "front.cluster", "front"})
    EXPECT_TRUE(make_plan(settings_for(name)).hosts.at(0).local) << name;
  for (const char* name : {"fro", "other", "10.0.0.1", "ann@localhost"})
    EXPECT_FALSE(make_plan(settings_for(name)).hosts.at(0).local) << name;
}

TEST(LaunchPlan, FillsHostsInOrder) {
  const Plan plan = make_plan(settings_for("a:2,front:3,c:4", 6));
  EXPECT_EQ(plan.size, 6);
  EXPECT_EQ(plan.groups, 3);
  EXPECT_THAT(plan.hosts, ElementsAre(Host{"a", 2, false, 0, 0}, Host{"front", 3, true, 2, 1},
                                      Host{"c", 1, false, 5, 2}));
}

TEST(LaunchPlan, OmitsUnusedHosts) {
  const Plan plan = make_plan(settings_for("a:2,b:2", 2));
  EXPECT_EQ(plan.hosts.size(), 1U);
  EXPECT_EQ(plan.groups, 1);
}

TEST(LaunchPlan, UsesAllSlotsByDefault) {
  EXPECT_EQ(make_plan(settings_for("a:2,b:3")).size, 5);
  Settings settings = settings_for("a,b");
  settings.per_machine = 4;
  EXPECT_EQ(make_plan(settings).size, 8);
  settings = settings_for("");
  settings.per_machine = 3;
  EXPECT_EQ(make_plan(settings).size, 3);
}

TEST(LaunchPlan, ReportsTooFewSlots) {
  const auto message = error_or_empty([] { make_plan(settings_for("a:2,b", 4)); });
  EXPECT_THAT(message, HasSubstr("4 processes do not fit into 3 slots (a:2, b:1)"));
}

TEST(LaunchPlan, RejectsConflictingOptions) {
  EXPECT_THAT(error_or_empty([] { make_plan(settings_for("")); }),
              HasSubstr("specify the number of processes"));
  EXPECT_THAT(error_or_empty([] { make_plan(settings_for("localhost,front")); }),
              HasSubstr("are both this machine"));
  Settings settings = settings_for("", 3);
  settings.per_machine = 2;
  EXPECT_THAT(error_or_empty([&] { make_plan(settings); }),
              HasSubstr("-n 3 conflicts with --nproc-per-node 2"));
  settings.machines = 2;
  EXPECT_THAT(error_or_empty([&] { make_plan(settings); }),
              HasSubstr("2 machines with 2 processes each make 4 processes, but -n is 3"));
  settings.machine = 2;
  EXPECT_THAT(error_or_empty([&] { make_plan(settings); }),
              HasSubstr("--node-rank must be from 0 to 1 (--nnodes 2), got 2"));
  settings = settings_for("a,b");
  settings.machines = 2;
  EXPECT_THAT(error_or_empty([&] { make_plan(settings); }), HasSubstr("a host list or --nnodes, not both"));
}

TEST(LaunchPlan, PlansOnlyOwnMachineWithNnodes) {
  Settings settings = settings_for("");
  settings.machines = 3;
  settings.machine = 2;
  settings.per_machine = 4;
  const Plan plan = make_plan(settings);
  EXPECT_EQ(plan.size, 12);
  EXPECT_THAT(plan.hosts, ElementsAre(Host{local_name, 4, true, 8, 2}));
  EXPECT_EQ(host_variables(plan, plan.hosts[0]).at("GROUP_WORLD_SIZE"), "3");
}

TEST(LaunchPlan, SetsTorchrunVariables) {
  const Plan plan = make_plan(settings_for("a:2,b:3"));
  const Variables expected = {
      {"WORLD_SIZE", "5"}, {"LOCAL_WORLD_SIZE", "3"}, {"GROUP_RANK", "1"}, {"GROUP_WORLD_SIZE", "2"}};
  EXPECT_EQ(host_variables(plan, plan.hosts.at(1)), expected);
}

TEST(LaunchPlan, RemovesOtherLaunchersVariables) {
  const std::vector<const char*> inherited = {"HOME=/root", "SLURM_PROCID=0",    "SLURM_JOB_ID=5",
                                              "PMI_RANK=1", "PMIX_RANK=1",       "OMPI_COMM_WORLD_RANK=1",
                                              "RANK=7",     "OMP_NUM_THREADS=2", "TORCHELASTIC_RUN_ID=x",
                                              nullptr};
  EXPECT_THAT(build_environment(inherited.data(), {{"RANK", "0"}, {"PMI_SIZE", "2"}}),
              ElementsAre("HOME=/root", "SLURM_JOB_ID=5", "OMP_NUM_THREADS=2", "PMI_SIZE=2", "RANK=0"));
}

}  // namespace
}  // namespace tacit::launch::host_list_test
