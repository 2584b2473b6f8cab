#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "backends/identity.h"
#include "base/error.h"
#include "launcher_environments.h"

namespace tacit::identity_refusals_test {
namespace {

using namespace test;

class Rejected : public testing::TestWithParam<LaunchCase> {};

std::string error_message(const LaunchCase& launch, bool needs_master) {
  try {
    return "accepted: " + describe_identity(launch, needs_master);
  } catch (const RuntimeError& error) {
    return error.what();
  }
}

TEST_P(Rejected, ReportsTheReason) {
  EXPECT_THAT(error_message(GetParam(), true), testing::HasSubstr(GetParam().expected));
}

const LaunchCase cases[] = {
    {"RankWithoutWorldSize", {{"RANK", "1"}}, "RANK=1 is set but WORLD_SIZE is not"},
    {"WorldSizeWithoutRank", {{"WORLD_SIZE", "4"}}, "WORLD_SIZE=4 is set but RANK is not"},
    {"OpenMpiRankWithoutSize",
     {{"OMPI_COMM_WORLD_RANK", "1"}},
     "OMPI_COMM_WORLD_RANK=1 is set but OMPI_COMM_WORLD_SIZE is not"},
    {"PmixWithoutSize",
     {{"PMIX_RANK", "2"}},
     "this process is rank 2 (PMIx: PMIX_RANK=2), but the number of processes is unknown"},
    {"SlurmTaskWithoutSize", {{"SLURM_PROCID", "2"}}, "SLURM_PROCID=2 is set but SLURM_NTASKS is not"},
    {"NonNumericRank",
     {{"RANK", "one"}, {"WORLD_SIZE", "4"}},
     "RANK must be a non-negative integer, got 'one'"},
    {"SizeWithTrailingCharacters",
     {{"RANK", "1"}, {"WORLD_SIZE", "4x"}},
     "WORLD_SIZE must be a non-negative integer"},
    {"NegativeRank", {{"OMPI_COMM_WORLD_RANK", "-1"}}, "OMPI_COMM_WORLD_RANK must be a non-negative integer"},
    {"RankOutOfRange", {{"RANK", "4"}, {"WORLD_SIZE", "4"}}, "RANK=4 must be less than WORLD_SIZE=4"},
    {"SlurmRankOutOfRange",
     {{"SLURM_PROCID", "9"}, {"SLURM_NTASKS", "4"}},
     "SLURM_PROCID=9 must be less than SLURM_NTASKS=4"},
    {"LocalSizeExceedsSize", manual + Variables{{"LOCAL_WORLD_SIZE", "3"}},
     "the number of processes on this host (3) exceeds"},
    {"InvalidPortVariable", torchrun + Variables{{"MASTER_PORT", "70000"}},
     "MASTER_PORT must be between 1 and 65535"},
    {"InvalidPortFlag", {}, "port must be between 1 and 65535, got 0", flags(0, 2, "a", 0)},
    {"FlagsWithoutNodes", {}, "rank=1 is set but nodes is not", flags(1, {})},
    {"FlagsWithoutRank", {}, "nodes=2 is set, but the rank of this process is unknown", flags({}, 2)},
    {"FlagsWithoutMaster",
     {},
     "rank 1 of 2 (flags: rank=1, nodes=2), but the address of rank 0 is unknown",
     flags(1, 2)},
    {"RankFlagOutOfRange", {}, "rank=2 must be between 0 and nodes - 1", flags(2, 2, "a")},
    {"NegativeRankFlag", {}, "rank=-1 must be between 0 and nodes - 1", flags(-1, 2, "a")},
    {"FlagConflictsWithLauncher", open_mpi,
     "nodes=3 is set, but this process is rank 1 of 2 (Open MPI: ", flags({}, 3)},
    {"SingleNodeFlagUnderLauncher", open_mpi,
     "nodes=1 is set, but this process is rank 1 of 2 (Open MPI: ", flags({}, 1)},
    {"RankFlagExceedsSizeVariable",
     {{"WORLD_SIZE", "4"}},
     "the rank must be less than the number of processes",
     flags(4, {})},
    {"ManualVariablesWithoutMaster", {{"RANK", "1"}, {"WORLD_SIZE", "2"}}, "set MASTER_ADDR=HOST"},
    {"MpirunOnSeveralHosts", open_mpi_hosts, "add -x MASTER_ADDR=HOST to mpirun, or use the mpi backend"},
    {"HydraOnSeveralHosts", hydra_hosts, "add -genv MASTER_ADDR HOST to mpirun"},
    {"SrunWithoutANodeList",
     {{"SLURM_PROCID", "1"}, {"SLURM_NTASKS", "2"}},
     "SLURM_STEP_NODELIST is not set"},
    {"LoopbackAsTheMasterOfSeveralHosts", torchrun + Variables{{"MASTER_ADDR", "127.0.0.1"}},
     "the master 127.0.0.1 is a loopback address, but this process is rank 3 of 4"},
    {"LocalhostAsTheMasterOfSeveralHosts", open_mpi_hosts + Variables{{"MASTER_ADDR", "localhost"}},
     "the master localhost is a loopback address"},
    {"LocalhostAsTheMasterOfANodeList", srun + Variables{{"MASTER_ADDR", "localhost"}},
     "in a multi-host job"},
    {"LoopbackFlagForSeveralHosts", torchrun, "the master ::1 is a loopback address", flags({}, {}, "::1")},
    {"AnExportedRankUnderMpirun", open_mpi + Variables{{"RANK", "0"}, {"WORLD_SIZE", "2"}},
     "this process is rank 0 of 2 (torchrun's variables: RANK=0, WORLD_SIZE=2), but also rank 1 of 2 (Open "
     "MPI: OMPI_COMM_WORLD_RANK=1, OMPI_COMM_WORLD_SIZE=2)"},
    {"AnExportedRankUnderSrun", srun + Variables{{"RANK", "0"}, {"WORLD_SIZE", "4"}, {"MASTER_ADDR", "a"}},
     "but also rank 3 of 4 (Slurm: "},
    {"AnExportedRankAloneUnderSrun", srun + Variables{{"RANK", "0"}},
     "but also rank 0 (torchrun's variables: RANK=0)"},
    {"StaleSizeUnderSrun", srun + Variables{{"WORLD_SIZE", "8"}},
     "but also one of 8 (torchrun's variables: WORLD_SIZE=8)"},
    {"AnExportedRankUnderPrterun", manual + Variables{{"RANK", "0"}, {"PMIX_RANK", "1"}},
     "but also rank 1 (PMIx: "},
    {"WorldSizeOneUnderMpirun", open_mpi_hosts + Variables{{"RANK", "0"}, {"WORLD_SIZE", "1"}},
     "but also rank 5 of 8 (Open MPI: "},
    {"MpirunStartedPerTask", srun + open_mpi, "rank 1 of 2 (Open MPI: "},
    {"SingleHostTorchrunStartedPerHost", daemons + torchrun + Variables{{"LOCAL_WORLD_SIZE", "4"}},
     "but also rank 1 of 2 (Slurm: SLURM_PROCID=1, SLURM_STEP_NUM_TASKS=2)"},
    {"TacitLaunchStartedPerMpiProcess", open_mpi_hosts + tacit_launch, "but also rank 5 of 8 (Open MPI: "},
    {"BatchScriptWithoutLauncher", batch, "start it with srun"},
    {"SallocShell", {{"SLURM_JOB_ID", "7"}, {"SLURM_NTASKS", "4"}}, "is not one of them"},
    {"TwoHostBatchScript",
     {{"SLURM_JOB_ID", "7"}, {"SLURM_JOB_NUM_NODES", "2"}, {"SLURM_PROCID", "0"}},
     "is not one of them"},
    {"AnInteractiveStep", batch + Variables{{"SLURM_STEP_ID", "4294967290"}}, "is not one of them"},
    {"MalformedNodeList", srun + Variables{{"SLURM_STEP_NODELIST", "n[07-"}},
     "the node list must have the form"},
};

INSTANTIATE_TEST_SUITE_P(Identity, Rejected, testing::ValuesIn(cases), launch_case_name);

}  // namespace
}  // namespace tacit::identity_refusals_test
