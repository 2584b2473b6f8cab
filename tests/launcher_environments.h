// Launcher environments for testing how a process determines its rank.
#pragma once

#include <fmt/format.h>
#include <gtest/gtest.h>

#include <ostream>
#include <string>

#include "variables.h"

namespace tacit::test {

// The variables that real launchers set in one of their processes.
inline const Variables torchrun = {{"RANK", "3"},
                                   {"WORLD_SIZE", "4"},
                                   {"LOCAL_RANK", "1"},
                                   {"LOCAL_WORLD_SIZE", "2"},
                                   {"GROUP_RANK", "1"},
                                   {"MASTER_ADDR", "10.0.0.1"},
                                   {"MASTER_PORT", "29500"},
                                   {"TORCHELASTIC_RUN_ID", "none"},
                                   {"ROLE_RANK", "3"},
                                   {"TORCHELASTIC_USE_AGENT_STORE", "True"}};
inline const Variables tacit_launch = {{"RANK", "1"},
                                       {"WORLD_SIZE", "2"},
                                       {"LOCAL_RANK", "1"},
                                       {"LOCAL_WORLD_SIZE", "2"},
                                       {"GROUP_RANK", "0"},
                                       {"MASTER_ADDR", "127.0.0.1"},
                                       {"MASTER_PORT", "23456"},
                                       {"TACIT_LAUNCH", "1"},
                                       {"TACIT_JOB", "j8"},
                                       {"TORCHELASTIC_RUN_ID", "none"}};
inline const Variables manual = {{"RANK", "1"}, {"WORLD_SIZE", "2"}, {"MASTER_ADDR", "10.0.0.1"}};
inline const Variables open_mpi = {{"OMPI_COMM_WORLD_RANK", "1"},
                                   {"OMPI_COMM_WORLD_SIZE", "2"},
                                   {"OMPI_COMM_WORLD_LOCAL_RANK", "1"},
                                   {"OMPI_COMM_WORLD_LOCAL_SIZE", "2"},
                                   {"PMIX_RANK", "1"},
                                   {"PMIX_NAMESPACE", "1909981185"}};
inline const Variables open_mpi_hosts =
    open_mpi + Variables{{"OMPI_COMM_WORLD_RANK", "5"}, {"PMIX_RANK", "5"}, {"OMPI_COMM_WORLD_SIZE", "8"}};
inline const Variables hydra = {
    {"PMI_RANK", "1"}, {"PMI_SIZE", "2"}, {"MPI_LOCALRANKID", "1"}, {"MPI_LOCALNRANKS", "2"}};
inline const Variables hydra_hosts = hydra + Variables{{"PMI_RANK", "3"}, {"PMI_SIZE", "4"}};
// The batch script's own environment under sbatch -N 2 --ntasks-per-node=2.
inline const Variables batch = {{"SLURM_JOB_ID", "77"},
                                {"SLURM_NTASKS", "4"},
                                {"SLURM_NNODES", "2"},
                                {"SLURM_PROCID", "0"},
                                {"SLURM_LOCALID", "0"},
                                {"SLURM_NODEID", "0"},
                                {"SLURM_GTIDS", "0"},
                                {"SLURM_JOB_NODELIST", "n[07-08]"},
                                {"SLURM_TASKS_PER_NODE", "2(x2)"}};
inline const Variables srun = batch + Variables{{"SLURM_STEP_ID", "0"},
                                                {"SLURM_STEP_NUM_TASKS", "4"},
                                                {"SLURM_STEP_NODELIST", "n[07-08]"},
                                                {"SLURM_STEP_TASKS_PER_NODE", "2(x2)"},
                                                {"SLURM_PROCID", "3"},
                                                {"SLURM_LOCALID", "1"},
                                                {"SLURM_NODEID", "1"}};
// srun with one task per node, as other launchers use it to start their daemons.
inline const Variables daemons = batch + Variables{{"SLURM_STEP_ID", "1"},
                                                   {"SLURM_STEP_NUM_TASKS", "2"},
                                                   {"SLURM_NTASKS", "2"},
                                                   {"SLURM_STEP_NODELIST", "n[07-08]"},
                                                   {"SLURM_STEP_TASKS_PER_NODE", "1(x2)"},
                                                   {"SLURM_PROCID", "1"},
                                                   {"SLURM_NODEID", "1"}};

inline IdentityOverrides flags(std::optional<int> rank, std::optional<int> size,
                               const std::string& master = "", std::optional<int> port = {}) {
  IdentityOverrides overrides;
  overrides.rank = rank;
  overrides.size = size;
  overrides.master = master;
  overrides.port = port;
  return overrides;
}

struct LaunchCase {
  const char* name;
  Variables variables;
  // "family rank/size here local_rank/local_size at master:port(+ if taken) job", or a substring of the
  // error.
  const char* expected;
  IdentityOverrides overrides{};
};

inline std::ostream& operator<<(std::ostream& stream, const LaunchCase& launch_case) {
  return stream << launch_case.name;
}

inline std::string launch_case_name(const testing::TestParamInfo<LaunchCase>& info) {
  return info.param.name;
}

inline std::string describe_identity(const LaunchCase& launch_case, bool needs_master) {
  const Identity identity =
      resolve_identity(launch_case.overrides, environment_of(launch_case.variables), needs_master);
  return fmt::format("{} {}/{} here {}/{} at {}:{}{} {}", identity.launcher, identity.rank, identity.size,
                     identity.local_rank, identity.local_size, identity.master, identity.port,
                     identity.port_taken ? "+" : "", identity.job);
}

}  // namespace tacit::test
