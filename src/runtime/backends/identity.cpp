#include "backends/identity.h"

#include <fmt/format.h>

#include <algorithm>
#include <cstdint>
#include <cstdlib>
#include <string_view>

#include "backends/interface.h"
#include "base/error.h"
#include "base/text.h"

namespace tacit {
namespace {

constexpr std::size_t max_entries = 1 << 20;

// Splits a Slurm list at commas outside brackets.
std::vector<std::string_view> split_list(std::string_view list) {
  std::vector<std::string_view> items;
  int depth = 0;
  std::size_t begin = 0;
  for (std::size_t i = 0; i <= list.size(); ++i) {
    if (i < list.size() && list[i] == '[') ++depth;
    if (i < list.size() && list[i] == ']') --depth;
    if (i == list.size() || (list[i] == ',' && depth == 0)) {
      items.push_back(list.substr(begin, i - begin));
      begin = i + 1;
    }
  }
  return items;
}

std::optional<int> parse_non_negative(std::string_view digits) {
  const auto value = parse_number<int>(digits);
  return value && *value >= 0 ? value : std::nullopt;
}

[[noreturn]] void fail_node_list(std::string_view text) {
  fail("the node list must have the form 'a[01-03,7],b', got '{}'", text);
}

// Expands "01-03" to 01 02 03.
std::vector<std::string> expand_range(std::string_view range) {
  const std::size_t dash = range.find('-');
  const std::string_view low = range.substr(0, dash);
  const std::string_view high = dash == std::string_view::npos ? low : range.substr(dash + 1);
  const auto first = parse_non_negative(low), last = parse_non_negative(high);
  if (!first || !last || *last < *first || static_cast<std::size_t>(*last - *first) >= max_entries)
    fail_node_list(range);
  std::vector<std::string> all;
  for (int i = *first; i <= *last; ++i) all.push_back(fmt::format("{:0{}}", i, low.size()));
  return all;
}

// Expands the first bracket and, recursively, the rest of the item.
std::vector<std::string> expand_item(std::string_view item) {
  const std::size_t open = item.find('[');
  if (open == std::string_view::npos) {
    if (item.empty() || item.find(']') != std::string_view::npos) fail_node_list(item);
    return {std::string(item)};
  }
  const std::size_t close = item.find(']', open);
  if (close == std::string_view::npos) fail_node_list(item);
  const std::string_view rest = item.substr(close + 1);
  const auto suffixes = rest.empty() ? std::vector<std::string>{""} : expand_item(rest);
  std::vector<std::string> all;
  for (const std::string_view range : split_list(item.substr(open + 1, close - open - 1))) {
    for (const std::string& index : expand_range(range)) {
      if (all.size() + suffixes.size() > max_entries) fail_node_list(item);
      for (const std::string& end : suffixes) {
        all.push_back(fmt::format("{}{}{}", item.substr(0, open), index, end));
      }
    }
  }
  return all;
}

// What the environment variables of one launcher report.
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

// Returns, for example, "rank 3 of 8 (torchrun: RANK=3, WORLD_SIZE=8)".
std::string describe_process(const LauncherInfo& info) {
  const std::string source = fmt::format("({}: {})", info.name, info.variables);
  if (!info.rank) return fmt::format("one of {} {}", *info.size, source);
  if (!info.size) return fmt::format("rank {} {}", *info.rank, source);
  return fmt::format("rank {} of {} {}", *info.rank, *info.size, source);
}

// The variable names of a launcher. Among alternatives, the first that is set is used.
struct VariableNames {
  std::string rank, size;
  std::vector<std::string> local_rank, local_size, job;
};

// Returns the variable's value if it is set and not empty.
std::optional<std::string> env_string(const Environment& environment, const std::string& name) {
  auto found = environment(name);
  return found && found->empty() ? std::nullopt : found;
}

// Parses the variable as a non-negative integer. Throws RuntimeError if it is set to anything else.
std::optional<int> env_int(const Environment& environment, const std::string& name) {
  const auto text = env_string(environment, name);
  if (!text) return {};
  const auto value = parse_non_negative(*text);
  if (!value) fail("{} must be a non-negative integer, got '{}'", name, *text);
  return value;
}

// Returns the first of `names` that is set, or "" if none is.
std::string first_set(const Environment& environment, const std::vector<std::string>& names) {
  for (const std::string& name : names) {
    if (env_string(environment, name)) return name;
  }
  return "";
}

// Returns nullopt if neither the rank nor the size is set.
std::optional<LauncherInfo> read_launcher(const Environment& environment, const std::string& launcher,
                                          const VariableNames& names) {
  LauncherInfo info;
  info.name = launcher;
  info.rank = env_int(environment, names.rank);
  info.size = env_int(environment, names.size);
  if (!info.rank && !info.size) return {};
  if (info.rank) info.variables = fmt::format("{}={}", names.rank, *info.rank);
  if (info.rank && info.size) info.variables += ", ";
  if (info.size) info.variables += fmt::format("{}={}", names.size, *info.size);
  if (!info.rank) info.missing = names.rank;
  if (!info.size) info.missing = names.size;
  info.local_rank = env_int(environment, first_set(environment, names.local_rank));
  info.local_size = env_int(environment, first_set(environment, names.local_size));
  if (info.size == 1) info.local_size = 1;
  info.multi_host = info.size && info.local_size && *info.local_size < *info.size;
  info.job = env_string(environment, first_set(environment, names.job)).value_or("");
  if (info.rank && info.size && *info.rank >= *info.size) {
    fail("{}={} must be less than {}={}; ranks are numbered from 0", names.rank, *info.rank, names.size,
         *info.size);
  }
  if (info.local_size && info.size && *info.local_size > *info.size) {
    fail("{}: the number of processes on this host ({}) exceeds {}={}", info.name, *info.local_size,
         names.size, *info.size);
  }
  return info;
}

std::optional<LauncherInfo> detect_torchrun(const Environment& environment) {
  auto info =
      read_launcher(environment, "torchrun",
                    {"RANK", "WORLD_SIZE", {"LOCAL_RANK"}, {"LOCAL_WORLD_SIZE"}, {"TORCHELASTIC_RUN_ID"}});
  if (!info) return {};
  const bool is_tacit_launch = env_string(environment, "TACIT_LAUNCH").has_value();
  info->launched = is_tacit_launch || !info->job.empty();
  if (is_tacit_launch) info->name = "tacit launch";
  if (!info->launched) info->name = "torchrun's variables";
  // torchrun reports "none" for an unnamed job.
  if (is_tacit_launch || info->job == "none") info->job.clear();
  return info;
}

std::optional<LauncherInfo> detect_open_mpi(const Environment& environment) {
  return read_launcher(environment, "Open MPI",
                       {"OMPI_COMM_WORLD_RANK",
                        "OMPI_COMM_WORLD_SIZE",
                        {"OMPI_COMM_WORLD_LOCAL_RANK"},
                        {"OMPI_COMM_WORLD_LOCAL_SIZE"},
                        {"PMIX_NAMESPACE", "OMPI_MCA_ess_base_jobid", "OMPI_MCA_orte_ess_jobid"}});
}

// Covers MPICH, Intel MPI and other Hydra launchers. srun's PMI plugins also set PMI_RANK and PMI_SIZE.
std::optional<LauncherInfo> detect_mpich(const Environment& environment) {
  return read_launcher(environment, "MPICH",
                       {"PMI_RANK",
                        "PMI_SIZE",
                        {"MPI_LOCALRANKID", "PMI_LOCAL_RANK"},
                        {"MPI_LOCALNRANKS", "PMI_LOCAL_SIZE"},
                        {"PMI_JOBID"}});
}

// A batch script also sees the job's task count and SLURM_PROCID=0, although it is not a task. Only srun
// starts tasks and assigns a step ID.
bool is_task(const Environment& environment, const std::optional<std::string>& step) {
  const auto rank = env_int(environment, "SLURM_PROCID");
  if (!rank) return false;
  // Higher step IDs are reserved for the batch script and interactive shells.
  if (step) return step->size() < 10 || *step < "4294967280";
  return *rank > 0 || env_string(environment, "SLURM_STEP_NODELIST") ||
         env_string(environment, "SLURM_STEP_NUM_TASKS");
}

std::optional<int> local_task_count(const Environment& environment) {
  const auto list =
      env_string(environment, first_set(environment, {"SLURM_STEP_TASKS_PER_NODE", "SLURM_TASKS_PER_NODE"}));
  const auto node = env_int(environment, "SLURM_NODEID");
  if (!list || !node) return {};
  const std::vector<int> counts = expand_counts(*list);
  if (static_cast<std::size_t>(*node) >= counts.size()) return {};
  return counts[static_cast<std::size_t>(*node)];
}

// Task 0 runs on the first host of the list. A single-host job needs no master name.
void read_slurm_placement(LauncherInfo& info, const Environment& environment) {
  info.local_size = local_task_count(environment);
  const auto list = env_string(
      environment, first_set(environment, {"SLURM_STEP_NODELIST", "SLURM_NODELIST", "SLURM_JOB_NODELIST"}));
  const auto nodes = list ? expand_nodes(*list) : std::vector<std::string>{};
  if (nodes.size() == 1) info.local_size = *info.size;
  if (nodes.size() > 1) info.master = nodes.front();
  info.multi_host = nodes.size() > 1;
  if (static_cast<int>(nodes.size()) == *info.size || *info.size == 1) info.local_size = 1;
}

// Describes either a task of a job step or an allocation.
std::optional<LauncherInfo> detect_slurm(const Environment& environment) {
  const auto step = env_string(environment, first_set(environment, {"SLURM_STEP_ID", "SLURM_STEPID"}));
  if (is_task(environment, step)) {
    std::string size = first_set(environment, {"SLURM_STEP_NUM_TASKS", "SLURM_NTASKS", "SLURM_NPROCS"});
    if (size.empty()) size = "SLURM_NTASKS";
    auto info = read_launcher(environment, "Slurm",
                              {"SLURM_PROCID", size, {"SLURM_LOCALID"}, {}, {"SLURM_JOB_ID", "SLURM_JOBID"}});
    if (step && !info->job.empty()) info->job += "." + *step;
    if (info->size) read_slurm_placement(*info, environment);
    return info;
  }
  const std::string hosts = first_set(environment, {"SLURM_JOB_NUM_NODES", "SLURM_NNODES"});
  const auto tasks = env_int(environment, "SLURM_NTASKS"), nodes = env_int(environment, hosts);
  if (!tasks && !nodes) return {};
  LauncherInfo info;
  info.name = "Slurm";
  info.allocation = true;
  info.size = std::max(tasks.value_or(1), nodes.value_or(1));
  info.variables =
      tasks >= nodes ? fmt::format("SLURM_NTASKS={}", *tasks) : fmt::format("{}={}", hosts, *nodes);
  return info;
}

// Returns the launchers whose variables are set, innermost (highest precedence) first. Throws RuntimeError if
// the variables of one launcher are inconsistent.
std::vector<LauncherInfo> detect_launchers(const Environment& environment) {
  const auto slurm = detect_slurm(environment);
  auto mpich = detect_mpich(environment);
  // srun's plugins set PMI and PMIx variables, but Slurm's own are more complete. Hydra always sets the local
  // size.
  const bool hydra = env_string(environment, "MPI_LOCALNRANKS").has_value();
  if (mpich && slurm && !hydra && mpich->rank == slurm->rank && mpich->size == slurm->size) mpich.reset();
  const auto open_mpi = detect_open_mpi(environment);
  auto pmix = read_launcher(environment, "PMIx", {"PMIX_RANK", "", {}, {}, {"PMIX_NAMESPACE"}});
  const bool pmix_is_redundant = open_mpi || mpich || (slurm && pmix && pmix->job.starts_with("slurm."));
  if (pmix_is_redundant) pmix.reset();
  std::vector<LauncherInfo> found;
  for (const auto& info : {detect_torchrun(environment), open_mpi, mpich, pmix, slurm}) {
    if (info) found.push_back(*info);
  }
  return found;
}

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

void check_consistent(const LauncherInfo& launcher, const std::vector<LauncherInfo>& others) {
  for (const LauncherInfo& other : others) {
    if (other.allocation) continue;
    const bool same =
        equal_where_known(launcher.rank, other.rank) && equal_where_known(launcher.size, other.size);
    if (same || is_nested_in(launcher, other)) continue;
    fail(
        "conflicting launchers: this process is {}, but also {}; use only one launcher, or unset the stale "
        "variables of the other (env -u NAME)",
        describe_process(launcher), describe_process(other));
  }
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

// Returns nullopt if neither a launcher nor the user provides a rank or size.
std::optional<LauncherInfo> select_launcher(const IdentityOverrides& overrides,
                                            std::vector<LauncherInfo> found) {
  if (overrides.rank && overrides.size) return from_overrides(overrides);
  apply_overrides(found, overrides);
  for (const LauncherInfo& launcher : found) {
    if (!launcher.rank || !launcher.size) continue;
    if (*launcher.rank >= *launcher.size)
      fail("{}: the rank must be less than the number of processes", launcher.variables);
    check_consistent(launcher, found);
    check_overrides(overrides, launcher);
    return launcher;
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

std::string resolve_master(const IdentityOverrides& overrides, const LauncherInfo& launcher,
                           const Environment& environment) {
  if (!overrides.master.empty()) return overrides.master;
  if (const auto set = env_string(environment, "MASTER_ADDR")) return *set;
  if (!launcher.master.empty()) return launcher.master;
  if (on_one_host(launcher)) return "127.0.0.1";
  fail(
      "this process is {}, but the address of rank 0 is unknown: {}, where HOST is the name or address of "
      "rank 0's host",
      describe_process(launcher), master_hint(launcher.name));
}

// Hashes the job name (FNV-1a) to a port in 20000-29999, below the ephemeral range.
int port_for_job(const std::string& job) {
  std::uint32_t hash = 2166136261U;
  for (const char c : job) hash = (hash ^ static_cast<unsigned char>(c)) * 16777619U;
  return 20000 + static_cast<int>(hash % 10000);
}

void locate_master(Identity& identity, const IdentityOverrides& overrides, const LauncherInfo& launcher,
                   const Environment& environment) {
  identity.master = resolve_master(overrides, launcher, environment);
  if (launcher.multi_host && is_loopback_host(identity.master)) {
    fail(
        "the master {} is a loopback address, but this process is {} in a multi-host job; set MASTER_ADDR or "
        "master= to an address of rank 0 that all hosts can reach",
        identity.master, describe_process(launcher));
  }
  // torchrun always provides its port, so its job name never selects a different one.
  const bool torchrun = launcher.name.starts_with("torchrun");
  const int default_port = launcher.job.empty() || torchrun ? identity.port : port_for_job(launcher.job);
  identity.port = overrides.port.value_or(env_int(environment, "MASTER_PORT").value_or(default_port));
  if (identity.port < 1 || identity.port > 65535) {
    fail("{} must be between 1 and 65535, got {}", overrides.port ? "port" : "MASTER_PORT", identity.port);
  }
  // torchrun or a PyTorch process group reads the same variables and may bind this port at any time.
  identity.port_taken = (torchrun || launcher.name == "tacit launch") && !overrides.port;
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
    if (!found.empty()) identity.allocated_tasks = *found.front().size;
    if (!needs_master || identity.allocated_tasks <= 1) return identity;
    fail(
        "Slurm allocated {} tasks ({}), but this process is not one of them; start it with srun, mpirun, "
        "torchrun or tacit launch, or set rank= and nodes=",
        identity.allocated_tasks, found.front().variables);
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

std::vector<std::string> expand_nodes(const std::string& list) {
  std::vector<std::string> nodes;
  for (const std::string_view item : split_list(list)) {
    const auto more = expand_item(item);
    nodes.insert(nodes.end(), more.begin(), more.end());
  }
  return nodes;
}

std::vector<int> expand_counts(const std::string& list) {
  std::vector<int> counts;
  for (const std::string_view item : split_list(list)) {
    const std::size_t open = item.find("(x");
    const auto count = parse_non_negative(item.substr(0, open));
    std::optional<int> times = 1;
    if (open != std::string_view::npos) {
      times = item.ends_with(')') ? parse_non_negative(item.substr(open + 2, item.size() - open - 3))
                                  : std::nullopt;
    }
    if (!count || !times || static_cast<std::size_t>(*times) > max_entries) {
      fail("tasks per node must have the form '2(x3),1', got '{}'", list);
    }
    counts.insert(counts.end(), static_cast<std::size_t>(*times), *count);
  }
  return counts;
}

}  // namespace tacit
