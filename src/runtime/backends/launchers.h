// Parses the environment variables of the supported launchers.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "backends/identity.h"

namespace tacit {

struct LauncherInfo {
  std::string name;       // "torchrun", "Open MPI", ...
  std::string variables;  // for messages: "RANK=3, WORLD_SIZE=8"
  std::string missing;    // a required variable that is not set
  std::optional<int> rank, size;
  std::optional<int> local_rank, local_size;
  bool multi_host = false;  // the job is known to span several hosts
  std::string job, master;
  bool launched = true;     // set per process by a launcher rather than by hand
  bool allocation = false;  // describes an allocation in which this process is not a task
};

// Returns the variable's value if it is set and not empty.
std::optional<std::string> env_string(const Environment& environment, const std::string& name);
// Parses the variable as a non-negative integer. Throws Error if it is set to anything else.
std::optional<int> env_int(const Environment& environment, const std::string& name);

// Returns, for example, "rank 3 of 8 (torchrun: RANK=3, WORLD_SIZE=8)".
std::string describe_process(const LauncherInfo& info);

// Returns the launchers whose variables are set, innermost (highest precedence) first. Throws Error if the
// variables of one launcher are inconsistent.
std::vector<LauncherInfo> detect_launchers(const Environment& environment);

// Expands a Slurm node list: "a[01-03,7],b" becomes a01 a02 a03 a7 b. Throws Error on malformed brackets or
// ranges.
std::vector<std::string> expand_nodes(const std::string& list);
// Expands a Slurm tasks-per-node list: "2(x3),1" becomes 2 2 2 1.
std::vector<int> expand_counts(const std::string& list);

}  // namespace tacit
