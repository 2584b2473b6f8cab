// `tacit launch`: joins a job with this machine, starts its ranks, and ensures that no rank outlives the job.
#pragma once

#include <map>
#include <string>
#include <vector>

#include "backends/tcp/gateway/gateway.h"

namespace tacit::launch {

struct LaunchSettings {
  std::vector<std::string> command;  // of each rank
  bool is_script = false;            // the command runs a script in tacit's PyTorch front end
  bool starts_ranks = false;         // the command runs only once, and its own launcher starts the ranks
  int ranks = 1;
  int respawns = 0;  // times that each failed rank is restarted to rejoin an elastic job
  tcp::Invitation first;
  bool is_first = false;
  std::string recovery_hint;  // for a failure, if this machine has mirrored a checkpoint
  std::string run_id = "none";
  double grace_s = 5;          // from a failure to SIGTERM, and from there to SIGKILL
  double stop_timeout_s = 60;  // from the first Ctrl-C or SIGTERM to SIGKILL
  std::string log_directory;   // for rank.N.out and rank.N.err; empty: no files
  int tee = 0;  // bit 0 prefixes the lines of standard output, and bit 1 those of standard error
  bool verbose = false;
};

using Variables = std::map<std::string, std::string>;

// Returns torchrun's variables and tacit's own, except for those that differ between a machine's ranks.
Variables machine_variables(const LaunchSettings& settings, const tcp::Roster& roster,
                            const std::string& gateway);

// Returns "NAME=value" entries: `inherited` (in the format of `environ`), followed by `added`. A native
// program loses the rank variables of other launchers, which would contradict the added ones.
std::vector<std::string> build_environment(const char* const* inherited, const Variables& added,
                                           bool is_script);

// Runs the job and returns its exit code: 0, the code of the first failed rank, or 128 + the signal that
// stopped the launcher. Throws RuntimeError if the job cannot be started. `name` is that of the gateway.
int launch(const LaunchSettings& settings, tcp::Gateway& gateway, const std::string& name);

}  // namespace tacit::launch
