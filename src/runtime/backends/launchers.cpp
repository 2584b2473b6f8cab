#include "backends/launchers.h"

#include <fmt/format.h>

#include <algorithm>
#include <string_view>

#include "base/error.h"
#include "base/text.h"

namespace tacit {
namespace {

constexpr std::size_t max_entries = 1 << 20;

// Splits at commas outside brackets.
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

// Parses a non-negative integer.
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

// The variable names of a launcher. Among alternatives, the first that is set is used.
struct VariableNames {
  std::string rank, size;
  std::vector<std::string> local_rank, local_size, job;
};

// Returns the first of `names` that is set, or "" if none is.
std::string first_set(const Environment& environment, const std::vector<std::string>& names) {
  for (const std::string& name : names) {
    if (env_string(environment, name)) return name;
  }
  return "";
}

void check(const LauncherInfo& info, const VariableNames& names) {
  if (info.rank && info.size && *info.rank >= *info.size) {
    fail("{}={} must be less than {}={}; ranks are numbered from 0", names.rank, *info.rank, names.size,
         *info.size);
  }
  if (info.local_size && info.size && *info.local_size > *info.size) {
    fail("{}: the number of processes on this host ({}) exceeds {}={}", info.name, *info.local_size,
         names.size, *info.size);
  }
}

// Returns nullopt if neither the rank nor the size is set.
std::optional<LauncherInfo> read_launcher(const Environment& environment, const std::string& launcher,
                                          const VariableNames& names) {
  LauncherInfo info;
  info.name = launcher;
  info.rank = env_int(environment, names.rank);
  info.size = names.size.empty() ? std::nullopt : env_int(environment, names.size);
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
  check(info, names);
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

std::optional<LauncherInfo> detect_pmix(const Environment& environment) {
  return read_launcher(environment, "PMIx", {"PMIX_RANK", "", {}, {}, {"PMIX_NAMESPACE"}});
}

// Higher step IDs are reserved by Slurm for the batch script and interactive shells.
bool is_user_step(const std::string& step) {
  return step.size() < 10 || step < "4294967280";
}

// A batch script also sees the job's task count and SLURM_PROCID=0, although it is not a task. Only srun
// starts tasks and assigns a step ID.
bool is_task(const Environment& environment) {
  const auto rank = env_int(environment, "SLURM_PROCID");
  if (!rank) return false;
  if (const auto step = env_string(environment, first_set(environment, {"SLURM_STEP_ID", "SLURM_STEPID"}))) {
    return is_user_step(*step);
  }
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
  if (is_task(environment)) {
    std::string size = first_set(environment, {"SLURM_STEP_NUM_TASKS", "SLURM_NTASKS", "SLURM_NPROCS"});
    if (size.empty()) size = "SLURM_NTASKS";
    auto info = read_launcher(environment, "Slurm",
                              {"SLURM_PROCID", size, {"SLURM_LOCALID"}, {}, {"SLURM_JOB_ID", "SLURM_JOBID"}});
    const auto step = env_string(environment, first_set(environment, {"SLURM_STEP_ID", "SLURM_STEPID"}));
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

bool equal(const LauncherInfo& a, const LauncherInfo& b) {
  return a.rank == b.rank && a.size == b.size;
}

}  // namespace

std::optional<std::string> env_string(const Environment& environment, const std::string& name) {
  auto found = environment(name);
  return found && found->empty() ? std::nullopt : found;
}

std::optional<int> env_int(const Environment& environment, const std::string& name) {
  const auto text = env_string(environment, name);
  if (!text) return {};
  const auto value = parse_non_negative(*text);
  if (!value) fail("{} must be a non-negative integer, got '{}'", name, *text);
  return value;
}

std::string describe_process(const LauncherInfo& info) {
  const std::string source = fmt::format("({}: {})", info.name, info.variables);
  if (!info.rank) return fmt::format("one of {} {}", *info.size, source);
  if (!info.size) return fmt::format("rank {} {}", *info.rank, source);
  return fmt::format("rank {} of {} {}", *info.rank, *info.size, source);
}

std::vector<LauncherInfo> detect_launchers(const Environment& environment) {
  const auto slurm = detect_slurm(environment);
  auto mpich = detect_mpich(environment);
  // srun's plugins set PMI and PMIx variables, but Slurm's own are more complete. Hydra always sets the local
  // size.
  const bool hydra = env_string(environment, "MPI_LOCALNRANKS").has_value();
  if (mpich && slurm && !hydra && equal(*mpich, *slurm)) mpich.reset();
  const auto open_mpi = detect_open_mpi(environment);
  auto pmix = detect_pmix(environment);
  const bool pmix_is_redundant = open_mpi || mpich || (slurm && pmix && pmix->job.starts_with("slurm."));
  if (pmix_is_redundant) pmix.reset();
  std::vector<LauncherInfo> found;
  for (const auto& info : {detect_torchrun(environment), open_mpi, mpich, pmix, slurm}) {
    if (info) found.push_back(*info);
  }
  return found;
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
