#include "backends/identity.h"

#include <fmt/format.h>

#include <algorithm>
#include <cstdint>
#include <cstdlib>

#include "backends/interface.h"
#include "backends/launchers.h"
#include "base/error.h"

namespace tacit {
namespace {

constexpr int default_port = 29500;

bool equal_where_known(const std::optional<int>& a, const std::optional<int>& b) {
  return !a || !b || *a == *b;
}

bool on_one_host(const LauncherInfo& launcher) {
  return launcher.local_size && launcher.local_size == launcher.size;
}

// Returns true if the variables of `outer` can describe the daemons of `inner`: mpirun and torchrun start one
// daemon per host through srun. Only Open MPI also starts daemons on hosts that run no ranks. Any other
// launcher that was started on several hosts but reports a single one was started several times by mistake.
bool is_nested_in(const LauncherInfo& inner, const LauncherInfo& outer) {
  if (outer.size == 1) return true;
  if (!inner.launched || !outer.launched) return false;
  if (!outer.size) return inner.size.has_value();
  return outer.local_size == 1 && *inner.size > 1 && (!on_one_host(inner) || inner.name == "Open MPI");
}

[[noreturn]] void fail_conflict(const LauncherInfo& one, const LauncherInfo& other) {
  fail(
      "conflicting launchers: this process is {}, but also {}; use only one launcher, or unset the stale "
      "variables of the other (env -u NAME)",
      describe_process(one), describe_process(other));
}

void check_consistent(const LauncherInfo& launcher, const std::vector<LauncherInfo>& others) {
  for (const LauncherInfo& other : others) {
    if (other.allocation) continue;
    const bool same =
        equal_where_known(launcher.rank, other.rank) && equal_where_known(launcher.size, other.size);
    if (!same && !is_nested_in(launcher, other)) fail_conflict(launcher, other);
  }
}

bool is_complete(const LauncherInfo& launcher) {
  return launcher.rank && launcher.size;
}

// Completes the first launcher's information with the user's values.
void apply_overrides(std::vector<LauncherInfo>& found, const IdentityOverrides& overrides) {
  if (found.empty() || found.front().allocation) return;
  LauncherInfo& first = found.front();
  if (!first.rank && overrides.rank) {
    first.rank = overrides.rank;
    first.variables += fmt::format(", rank={}", *overrides.rank);
  }
  if (!first.size && overrides.size) {
    first.size = overrides.size;
    first.variables += fmt::format(", nodes={}", *overrides.size);
  }
}

[[noreturn]] void fail_incomplete(const LauncherInfo& launcher) {
  if (launcher.name == "PMIx") {
    fail(
        "this process is {}, but the number of processes is unknown; set nodes=, or start with mpirun or "
        "srun",
        describe_process(launcher));
  }
  fail("{} is set but {} is not; set both or neither", launcher.variables, launcher.missing);
}

LauncherInfo from_overrides(const IdentityOverrides& overrides) {
  if (overrides.rank && !overrides.size)
    fail("rank={} is set but nodes is not; set nodes= to the number of processes", *overrides.rank);
  if (!overrides.rank && *overrides.size > 1) {
    fail("nodes={} is set, but the rank of this process is unknown; set rank= or use a launcher",
         *overrides.size);
  }
  LauncherInfo launcher;
  launcher.name = "flags";
  launcher.rank = overrides.rank.value_or(0);
  launcher.size = *overrides.size;
  launcher.variables = fmt::format("rank={}, nodes={}", *launcher.rank, *launcher.size);
  if (*launcher.rank < 0 || *launcher.rank >= *launcher.size) {
    fail("rank={} must be between 0 and nodes - 1, where nodes={}", *launcher.rank, *launcher.size);
  }
  if (launcher.size == 1) launcher.local_size = 1;
  return launcher;
}

void check_overrides(const IdentityOverrides& overrides, const LauncherInfo& launcher) {
  if (equal_where_known(overrides.rank, launcher.rank) && equal_where_known(overrides.size, launcher.size))
    return;
  const std::string setting =
      overrides.rank ? fmt::format("rank={}", *overrides.rank) : fmt::format("nodes={}", *overrides.size);
  fail("{} is set, but this process is {}; omit it, or set both rank= and nodes=", setting,
       describe_process(launcher));
}

// A single process in an allocation for several means that the launcher was omitted.
[[noreturn]] void fail_no_launcher(const LauncherInfo& launcher) {
  fail(
      "Slurm allocated {} tasks ({}), but this process is not one of them; start it with srun, mpirun, "
      "torchrun or tacit launch, or set rank= and nodes=",
      *launcher.size, launcher.variables);
}

// Returns nullopt if neither a launcher nor the user provides a rank or size.
std::optional<LauncherInfo> select_launcher(const IdentityOverrides& overrides,
                                            std::vector<LauncherInfo> found) {
  if (overrides.rank && overrides.size) return from_overrides(overrides);
  apply_overrides(found, overrides);
  const auto first = std::find_if(found.begin(), found.end(), is_complete);
  if (first != found.end()) {
    if (*first->rank >= *first->size)
      fail("{}: the rank must be less than the number of processes", first->variables);
    check_consistent(*first, found);
    check_overrides(overrides, *first);
    return *first;
  }
  for (const LauncherInfo& launcher : found) {
    if (!launcher.allocation) fail_incomplete(launcher);
  }
  if (overrides.rank || overrides.size) return from_overrides(overrides);
  return {};
}

std::string master_hint(const std::string& launcher) {
  if (launcher == "Open MPI") return "add -x MASTER_ADDR=HOST to mpirun, or use the mpi backend";
  if (launcher == "MPICH") return "add -genv MASTER_ADDR HOST to mpirun, or use the mpi backend";
  if (launcher == "Slurm") return "SLURM_STEP_NODELIST is not set; export MASTER_ADDR=HOST before srun";
  if (launcher == "flags") return "set master=HOST or MASTER_ADDR";
  return "set MASTER_ADDR=HOST or master=HOST";
}

[[noreturn]] void fail_no_master(const LauncherInfo& launcher) {
  fail(
      "this process is {}, but the address of rank 0 is unknown: {}, where HOST is the name or address of "
      "rank 0's host",
      describe_process(launcher), master_hint(launcher.name));
}

void check_master(const LauncherInfo& launcher, const std::string& master) {
  if (!is_loopback_host(master) || !launcher.multi_host) return;
  fail(
      "the master {} is a loopback address, but this process is {} in a multi-host job; set MASTER_ADDR or "
      "master= to an address of rank 0 that all hosts can reach",
      master, describe_process(launcher));
}

std::string resolve_master(const IdentityOverrides& overrides, const LauncherInfo& launcher,
                           const Environment& environment) {
  if (!overrides.master.empty()) return overrides.master;
  if (const auto set = env_string(environment, "MASTER_ADDR")) return *set;
  if (!launcher.master.empty()) return launcher.master;
  return on_one_host(launcher) ? "127.0.0.1" : "";
}

// Hashes the job name (FNV-1a) to a port in 20000-29999, below the ephemeral range.
int select_port(const std::string& job) {
  std::uint32_t hash = 2166136261U;
  for (const char c : job) hash = (hash ^ static_cast<unsigned char>(c)) * 16777619U;
  return 20000 + static_cast<int>(hash % 10000);
}

int select_port(const IdentityOverrides& overrides, const LauncherInfo& launcher,
                const Environment& environment) {
  const auto set = env_int(environment, "MASTER_PORT");
  const int port = overrides.port ? *overrides.port : set ? *set : default_port;
  if (port < 1 || port > 65535) {
    fail("{} must be between 1 and 65535, got {}", overrides.port ? "port" : "MASTER_PORT", port);
  }
  const bool unspecified = !overrides.port && !set && !launcher.job.empty();
  // torchrun always provides its port, so its job name never selects a different one.
  return unspecified && !launcher.name.starts_with("torchrun") ? select_port(launcher.job) : port;
}

void locate_master(Identity& identity, const IdentityOverrides& overrides, const LauncherInfo& launcher,
                   const Environment& environment) {
  identity.master = resolve_master(overrides, launcher, environment);
  if (identity.master.empty()) fail_no_master(launcher);
  check_master(launcher, identity.master);
  identity.port = select_port(overrides, launcher, environment);
  // torchrun or a PyTorch process group reads the same variables and may bind this port at any time.
  const bool uses_pytorch_variables =
      launcher.name.starts_with("torchrun") || launcher.name == "tacit launch";
  identity.port_taken = uses_pytorch_variables && !overrides.port;
}

}  // namespace

Environment process_environment() {
  return [](const std::string& name) -> std::optional<std::string> {
    const char* value = std::getenv(name.c_str());
    return value == nullptr ? std::nullopt : std::optional<std::string>(value);
  };
}

Identity resolve_identity(const IdentityOverrides& overrides, const Environment& environment,
                          bool needs_master) {
  Identity identity;
  const std::vector<LauncherInfo> found = detect_launchers(environment);
  const auto launcher = select_launcher(overrides, found);
  if (!launcher) {
    if (found.empty()) return identity;
    identity.allocated_tasks = *found.front().size;
    if (needs_master && identity.allocated_tasks > 1) fail_no_launcher(found.front());
    return identity;
  }
  identity.rank = *launcher->rank;
  identity.size = *launcher->size;
  identity.local_rank = launcher->local_rank.value_or(0);
  identity.local_size = launcher->local_size.value_or(1);
  identity.launcher = launcher->name;
  identity.job = env_string(environment, "TACIT_JOB").value_or(launcher->job);
  if (identity.size == 1) return identity;
  if (needs_master) locate_master(identity, overrides, *launcher, environment);
  // Processes may use different names for the master, but always the same port.
  if (identity.job.empty()) identity.job = fmt::format("port {}", identity.port);
  return identity;
}

}  // namespace tacit
