#include "world/identity.h"

#include <fmt/format.h>

#include <algorithm>
#include <cstdint>
#include <cstdlib>

#include "base/error.h"
#include "world/interface.h"
#include "world/launchers.h"

namespace tacit {
namespace {

constexpr int usual_port = 29500;

bool equal_where_known(const std::optional<int>& a, const std::optional<int>& b) {
  return !a || !b || *a == *b;
}

bool on_one_host(const Witness& witness) {
  return witness.local_size && witness.local_size == witness.size;
}

// Returns true if the variables of `outer` can describe the daemons of `inner`: mpirun and torchrun start one
// daemon per host through srun. Only Open MPI also starts daemons on hosts that run no ranks. Any other
// launcher that was started on several hosts but reports a single one was started several times by mistake.
bool carried(const Witness& witness, const Witness& by) {
  if (by.size == 1) return true;
  if (!witness.launched || !by.launched) return false;
  if (!by.size) return witness.size.has_value();
  return by.local_size == 1 && *witness.size > 1 && (!on_one_host(witness) || witness.family == "Open MPI");
}

[[noreturn]] void refuse_both(const Witness& one, const Witness& other) {
  fail(
      "conflicting launchers: this process is {}, but also {}; use only one launcher, or unset the stale variables of the other (env -u NAME)",
      words_of(one), words_of(other));
}

void check_against(const Witness& witness, const std::vector<Witness>& others) {
  for (const Witness& other : others) {
    if (other.allocation) continue;
    const bool same =
        equal_where_known(witness.rank, other.rank) && equal_where_known(witness.size, other.size);
    if (!same && !carried(witness, other)) refuse_both(witness, other);
  }
}

bool complete(const Witness& witness) {
  return witness.rank && witness.size;
}

// Completes the first launcher's information with the user's values.
void fill(std::vector<Witness>& found, const Given& given) {
  if (found.empty() || found.front().allocation) return;
  Witness& first = found.front();
  if (!first.rank && given.rank) {
    first.rank = given.rank;
    first.said += fmt::format(", rank={}", *given.rank);
  }
  if (!first.size && given.size) {
    first.size = given.size;
    first.said += fmt::format(", nodes={}", *given.size);
  }
}

[[noreturn]] void refuse_incomplete(const Witness& witness) {
  if (witness.family == "PMIx") {
    fail("this process is {}, but the number of processes is unknown; set nodes=, or start with mpirun or srun",
         words_of(witness));
  }
  fail("{} is set but {} is not; set both or neither", witness.said, witness.missing);
}

Witness of_flags(const Given& given) {
  if (given.rank && !given.size) fail("rank={} is set but nodes is not; set nodes= to the number of processes", *given.rank);
  if (!given.rank && *given.size > 1) {
    fail("nodes={} is set, but the rank of this process is unknown; set rank= or use a launcher",
         *given.size);
  }
  Witness witness;
  witness.family = "flags";
  witness.rank = given.rank.value_or(0);
  witness.size = *given.size;
  witness.said = fmt::format("rank={}, nodes={}", *witness.rank, *witness.size);
  if (*witness.rank < 0 || *witness.rank >= *witness.size) {
    fail("rank={} must be between 0 and nodes - 1, where nodes={}", *witness.rank, *witness.size);
  }
  if (witness.size == 1) witness.local_size = 1;
  return witness;
}

void check_given(const Given& given, const Witness& witness) {
  if (equal_where_known(given.rank, witness.rank) && equal_where_known(given.size, witness.size)) return;
  const std::string said =
      given.rank ? fmt::format("rank={}", *given.rank) : fmt::format("nodes={}", *given.size);
  fail("{} is set, but this process is {}; omit it, or set both rank= and nodes=", said,
       words_of(witness));
}

// A single process in an allocation for several means that the launcher was omitted.
[[noreturn]] void refuse_alone(const Witness& witness) {
  fail(
      "Slurm allocated {} tasks ({}), but this process is not one of them; start it with srun, mpirun, torchrun or tacit launch, or set rank= and nodes=",
      *witness.size, witness.said);
}

// Returns nullopt if neither a launcher nor the user provides a rank or size.
std::optional<Witness> chosen(const Given& given, std::vector<Witness> found) {
  if (given.rank && given.size) return of_flags(given);
  fill(found, given);
  const auto first = std::find_if(found.begin(), found.end(), complete);
  if (first != found.end()) {
    if (*first->rank >= *first->size) fail("{}: the rank must be less than the number of processes", first->said);
    check_against(*first, found);
    check_given(given, *first);
    return *first;
  }
  for (const Witness& witness : found) {
    if (!witness.allocation) refuse_incomplete(witness);
  }
  if (given.rank || given.size) return of_flags(given);
  return {};
}

std::string advice(const std::string& family) {
  if (family == "Open MPI") return "add -x MASTER_ADDR=HOST to mpirun, or use the mpi backend";
  if (family == "MPICH") return "add -genv MASTER_ADDR HOST to mpirun, or use the mpi backend";
  if (family == "Slurm") return "SLURM_STEP_NODELIST is not set; export MASTER_ADDR=HOST before srun";
  if (family == "flags") return "set master=HOST or MASTER_ADDR";
  return "set MASTER_ADDR=HOST or master=HOST";
}

[[noreturn]] void refuse_unplaced(const Witness& witness) {
  fail(
      "this process is {}, but the address of rank 0 is unknown: {}, where HOST is the name or address of rank 0's host",
      words_of(witness), advice(witness.family));
}

void check_master(const Witness& witness, const std::string& master) {
  if (!means_loopback(master) || !witness.spread) return;
  fail(
      "the master {} is a loopback address, but this process is {} in a multi-host job; set MASTER_ADDR or master= to an address of rank 0 that all hosts can reach",
      master, words_of(witness));
}

std::string master_of(const Given& given, const Witness& witness, const Environment& environment) {
  if (!given.master.empty()) return given.master;
  if (const auto set = variable(environment, "MASTER_ADDR")) return *set;
  if (!witness.master.empty()) return witness.master;
  return on_one_host(witness) ? "127.0.0.1" : "";
}

// Hashes the job name (FNV-1a) to a port in 20000-29999, below the ephemeral range.
int port_of(const std::string& job) {
  std::uint32_t hash = 2166136261U;
  for (const char letter : job) hash = (hash ^ static_cast<unsigned char>(letter)) * 16777619U;
  return 20000 + static_cast<int>(hash % 10000);
}

int port_of(const Given& given, const Witness& witness, const Environment& environment) {
  const auto set = number(environment, "MASTER_PORT");
  const int port = given.port ? *given.port : set ? *set : usual_port;
  if (port < 1 || port > 65535) {
    fail("{} must be between 1 and 65535, got {}", given.port ? "port" : "MASTER_PORT", port);
  }
  const bool open = !given.port && !set && !witness.job.empty();
  // torchrun always provides its port, so its job name never selects a different one.
  return open && !witness.family.starts_with("torchrun") ? port_of(witness.job) : port;
}

void locate(Identity& identity, const Given& given, const Witness& witness, const Environment& environment) {
  identity.master = master_of(given, witness, environment);
  if (identity.master.empty()) refuse_unplaced(witness);
  check_master(witness, identity.master);
  identity.port = port_of(given, witness, environment);
  // torchrun or a PyTorch process group reads the same variables and may bind this port at any time.
  const bool of_pytorch = witness.family.starts_with("torchrun") || witness.family == "tacit launch";
  identity.port_taken = of_pytorch && !given.port;
}

}  // namespace

Environment process_environment() {
  return [](const std::string& name) -> std::optional<std::string> {
    const char* value = std::getenv(name.c_str());
    return value == nullptr ? std::nullopt : std::optional<std::string>(value);
  };
}

Identity identify(const Given& given, const Environment& environment, bool needs_master) {
  Identity identity;
  const std::vector<Witness> found = witnesses(environment);
  const auto witness = chosen(given, found);
  if (!witness) {
    if (found.empty()) return identity;
    identity.room = *found.front().size;
    if (needs_master && identity.room > 1) refuse_alone(found.front());
    return identity;
  }
  identity.rank = *witness->rank;
  identity.size = *witness->size;
  identity.local_rank = witness->local_rank.value_or(0);
  identity.local_size = witness->local_size.value_or(1);
  identity.family = witness->family;
  identity.job = variable(environment, "TACIT_JOB").value_or(witness->job);
  if (identity.size == 1) return identity;
  if (needs_master) locate(identity, given, *witness, environment);
  // Processes may use different names for the master, but always the same port.
  if (identity.job.empty()) identity.job = fmt::format("port {}", identity.port);
  return identity;
}

}  // namespace tacit
