// Determines a process's rank and job from the launcher's environment and the user's settings.
#pragma once

#include <functional>
#include <optional>
#include <string>
#include <vector>

namespace tacit {

struct Identity {
  int rank = 0, size = 1;
  int local_rank = 0, local_size = 1;  // among the processes on this host
  std::string launcher;                // the source: "flags", "torchrun", "Open MPI", ...; empty if none
  std::string master;                  // host name or address of rank 0; empty if unknown
  int port = 29500;                    // port of rank 0
  bool port_taken = false;             // `port` may be in use, so rank 0 uses one of the following ports
  std::string job;                     // distinguishes jobs; empty for a standalone process
  int allocated_tasks = 1;  // size of the batch allocation, if this process is not one of its tasks
};

// Values set explicitly by the user. They take precedence over the launcher's variables.
struct IdentityOverrides {
  std::optional<int> rank, size, port;
  std::string master;
};

// Returns the value of an environment variable, or nullopt if it is unset.
using Environment = std::function<std::optional<std::string>(const std::string& name)>;
Environment process_environment();

// Reads the launchers' variables in their documented order of precedence. Throws RuntimeError if two
// launchers disagree or a number is invalid. Set `needs_master` if the processes must connect to rank 0
// themselves, as with TCP but not MPI. The function then also throws if rank 0 has no usable address, or if
// Slurm allocated several tasks but this process was started without a launcher.
Identity resolve_identity(const IdentityOverrides& overrides, const Environment& environment,
                          bool needs_master);

// Expands a Slurm node list: "a[01-03,7],b" becomes a01 a02 a03 a7 b. Throws RuntimeError if it is malformed.
std::vector<std::string> expand_nodes(const std::string& list);
// Expands a Slurm tasks-per-node list: "2(x3),1" becomes 2 2 2 1.
std::vector<int> expand_counts(const std::string& list);

}  // namespace tacit
