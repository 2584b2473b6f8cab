#include "world/launchers.h"

#include <fmt/format.h>

#include <algorithm>
#include <string_view>

#include "base/error.h"
#include "base/text.h"

namespace tacit {
namespace {

constexpr std::size_t most = 1 << 20;

// Splits at commas outside brackets.
std::vector<std::string_view> items_of(std::string_view list) {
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
std::optional<int> number_of(std::string_view digits) {
  const auto number = number_in<int>(digits);
  return number && *number >= 0 ? number : std::nullopt;
}

[[noreturn]] void refuse(std::string_view what) {
  fail("the node list must have the form 'a[01-03,7],b', got '{}'", what);
}

// Expands "01-03" to 01 02 03.
std::vector<std::string> range_of(std::string_view range) {
  const std::size_t dash = range.find('-');
  const std::string_view low = range.substr(0, dash);
  const std::string_view high = dash == std::string_view::npos ? low : range.substr(dash + 1);
  const auto first = number_of(low), last = number_of(high);
  if (!first || !last || *last < *first || static_cast<std::size_t>(*last - *first) >= most) refuse(range);
  std::vector<std::string> all;
  for (int i = *first; i <= *last; ++i) all.push_back(fmt::format("{:0{}}", i, low.size()));
  return all;
}

// Expands the first bracket and, recursively, the rest of the item.
std::vector<std::string> expanded(std::string_view item) {
  const std::size_t open = item.find('[');
  if (open == std::string_view::npos) {
    if (item.empty() || item.find(']') != std::string_view::npos) refuse(item);
    return {std::string(item)};
  }
  const std::size_t close = item.find(']', open);
  if (close == std::string_view::npos) refuse(item);
  const std::string_view rest = item.substr(close + 1);
  const auto ends = rest.empty() ? std::vector<std::string>{""} : expanded(rest);
  std::vector<std::string> all;
  for (const std::string_view range : items_of(item.substr(open + 1, close - open - 1))) {
    for (const std::string& number : range_of(range)) {
      if (all.size() + ends.size() > most) refuse(item);
      for (const std::string& end : ends) {
        all.push_back(fmt::format("{}{}{}", item.substr(0, open), number, end));
      }
    }
  }
  return all;
}

// The variable names of a launcher. Among alternatives, the first that is set is used.
struct Names {
  std::string rank, size;
  std::vector<std::string> local_rank, local_size, job;
};

// Returns the first of `names` that is set, or "" if none is.
std::string first_set(const Environment& environment, const std::vector<std::string>& names) {
  for (const std::string& name : names) {
    if (variable(environment, name)) return name;
  }
  return "";
}

void check(const Witness& witness, const Names& names) {
  if (witness.rank && witness.size && *witness.rank >= *witness.size) {
    fail("{}={} must be less than {}={}; ranks are numbered from 0", names.rank, *witness.rank, names.size,
         *witness.size);
  }
  if (witness.local_size && witness.size && *witness.local_size > *witness.size) {
    fail("{}: the number of processes on this host ({}) exceeds {}={}", witness.family, *witness.local_size, names.size,
         *witness.size);
  }
}

// Returns nullopt if neither the rank nor the size is set.
std::optional<Witness> read(const Environment& environment, const std::string& family, const Names& names) {
  Witness witness;
  witness.family = family;
  witness.rank = number(environment, names.rank);
  witness.size = names.size.empty() ? std::nullopt : number(environment, names.size);
  if (!witness.rank && !witness.size) return {};
  if (witness.rank) witness.said = fmt::format("{}={}", names.rank, *witness.rank);
  if (witness.rank && witness.size) witness.said += ", ";
  if (witness.size) witness.said += fmt::format("{}={}", names.size, *witness.size);
  if (!witness.rank) witness.missing = names.rank;
  if (!witness.size) witness.missing = names.size;
  witness.local_rank = number(environment, first_set(environment, names.local_rank));
  witness.local_size = number(environment, first_set(environment, names.local_size));
  if (witness.size == 1) witness.local_size = 1;
  witness.spread = witness.size && witness.local_size && *witness.local_size < *witness.size;
  witness.job = variable(environment, first_set(environment, names.job)).value_or("");
  check(witness, names);
  return witness;
}

std::optional<Witness> torchrun_witness(const Environment& environment) {
  auto witness = read(environment, "torchrun",
                      {"RANK", "WORLD_SIZE", {"LOCAL_RANK"}, {"LOCAL_WORLD_SIZE"}, {"TORCHELASTIC_RUN_ID"}});
  if (!witness) return {};
  const bool own = variable(environment, "TACIT_LAUNCH").has_value();
  witness->launched = own || !witness->job.empty();
  if (own) witness->family = "tacit launch";
  if (!witness->launched) witness->family = "torchrun's variables";
  // torchrun reports "none" for an unnamed job.
  if (own || witness->job == "none") witness->job.clear();
  return witness;
}

std::optional<Witness> open_mpi_witness(const Environment& environment) {
  return read(environment, "Open MPI",
              {"OMPI_COMM_WORLD_RANK",
               "OMPI_COMM_WORLD_SIZE",
               {"OMPI_COMM_WORLD_LOCAL_RANK"},
               {"OMPI_COMM_WORLD_LOCAL_SIZE"},
               {"PMIX_NAMESPACE", "OMPI_MCA_ess_base_jobid", "OMPI_MCA_orte_ess_jobid"}});
}

// Covers MPICH, Intel MPI and other Hydra launchers. srun's PMI plugins also set PMI_RANK and PMI_SIZE.
std::optional<Witness> mpich_witness(const Environment& environment) {
  return read(environment, "MPICH",
              {"PMI_RANK",
               "PMI_SIZE",
               {"MPI_LOCALRANKID", "PMI_LOCAL_RANK"},
               {"MPI_LOCALNRANKS", "PMI_LOCAL_SIZE"},
               {"PMI_JOBID"}});
}

std::optional<Witness> pmix_witness(const Environment& environment) {
  return read(environment, "PMIx", {"PMIX_RANK", "", {}, {}, {"PMIX_NAMESPACE"}});
}

// Higher step IDs are reserved by Slurm for the batch script and interactive shells.
bool ordinary(const std::string& step) {
  return step.size() < 10 || step < "4294967280";
}

// A batch script also sees the job's task count and SLURM_PROCID=0, although it is not a task. Only srun
// starts tasks and assigns a step ID.
bool is_task(const Environment& environment) {
  const auto rank = number(environment, "SLURM_PROCID");
  if (!rank) return false;
  if (const auto step = variable(environment, first_set(environment, {"SLURM_STEP_ID", "SLURM_STEPID"}))) {
    return ordinary(*step);
  }
  return *rank > 0 || variable(environment, "SLURM_STEP_NODELIST") ||
         variable(environment, "SLURM_STEP_NUM_TASKS");
}

std::optional<int> tasks_here(const Environment& environment) {
  const auto list =
      variable(environment, first_set(environment, {"SLURM_STEP_TASKS_PER_NODE", "SLURM_TASKS_PER_NODE"}));
  const auto node = number(environment, "SLURM_NODEID");
  if (!list || !node) return {};
  const std::vector<int> counts = expand_counts(*list);
  if (static_cast<std::size_t>(*node) >= counts.size()) return {};
  return counts[static_cast<std::size_t>(*node)];
}

// Task 0 runs on the first host of the list. A single-host job needs no master name.
void place(Witness& witness, const Environment& environment) {
  witness.local_size = tasks_here(environment);
  const auto list = variable(
      environment, first_set(environment, {"SLURM_STEP_NODELIST", "SLURM_NODELIST", "SLURM_JOB_NODELIST"}));
  const auto nodes = list ? expand_nodes(*list) : std::vector<std::string>{};
  if (nodes.size() == 1) witness.local_size = *witness.size;
  if (nodes.size() > 1) witness.master = nodes.front();
  witness.spread = nodes.size() > 1;
  if (static_cast<int>(nodes.size()) == *witness.size || *witness.size == 1) witness.local_size = 1;
}

// Describes either a task of a job step or an allocation.
std::optional<Witness> slurm_witness(const Environment& environment) {
  if (is_task(environment)) {
    std::string size = first_set(environment, {"SLURM_STEP_NUM_TASKS", "SLURM_NTASKS", "SLURM_NPROCS"});
    if (size.empty()) size = "SLURM_NTASKS";
    auto witness = read(environment, "Slurm",
                        {"SLURM_PROCID", size, {"SLURM_LOCALID"}, {}, {"SLURM_JOB_ID", "SLURM_JOBID"}});
    const auto step = variable(environment, first_set(environment, {"SLURM_STEP_ID", "SLURM_STEPID"}));
    if (step && !witness->job.empty()) witness->job += "." + *step;
    if (witness->size) place(*witness, environment);
    return witness;
  }
  const std::string hosts = first_set(environment, {"SLURM_JOB_NUM_NODES", "SLURM_NNODES"});
  const auto tasks = number(environment, "SLURM_NTASKS"), nodes = number(environment, hosts);
  if (!tasks && !nodes) return {};
  Witness witness;
  witness.family = "Slurm";
  witness.allocation = true;
  witness.size = std::max(tasks.value_or(1), nodes.value_or(1));
  witness.said =
      tasks >= nodes ? fmt::format("SLURM_NTASKS={}", *tasks) : fmt::format("{}={}", hosts, *nodes);
  return witness;
}

bool equal(const Witness& a, const Witness& b) {
  return a.rank == b.rank && a.size == b.size;
}

}  // namespace

std::optional<std::string> variable(const Environment& environment, const std::string& name) {
  auto found = environment(name);
  return found && found->empty() ? std::nullopt : found;
}

std::optional<int> number(const Environment& environment, const std::string& name) {
  const auto text = variable(environment, name);
  if (!text) return {};
  const auto value = number_of(*text);
  if (!value) fail("{} must be a non-negative integer, got '{}'", name, *text);
  return value;
}

std::string words_of(const Witness& witness) {
  const std::string source = fmt::format("({}: {})", witness.family, witness.said);
  if (!witness.rank) return fmt::format("one of {} {}", *witness.size, source);
  if (!witness.size) return fmt::format("rank {} {}", *witness.rank, source);
  return fmt::format("rank {} of {} {}", *witness.rank, *witness.size, source);
}

std::vector<Witness> witnesses(const Environment& environment) {
  const auto slurm = slurm_witness(environment);
  auto mpich = mpich_witness(environment);
  // srun's plugins set PMI and PMIx variables, but Slurm's own are more complete. Hydra always sets the local
  // size.
  const bool hydra = variable(environment, "MPI_LOCALNRANKS").has_value();
  if (mpich && slurm && !hydra && equal(*mpich, *slurm)) mpich.reset();
  const auto open_mpi = open_mpi_witness(environment);
  auto pmix = pmix_witness(environment);
  const bool spoken = open_mpi || mpich || (slurm && pmix && pmix->job.starts_with("slurm."));
  if (spoken) pmix.reset();
  std::vector<Witness> found;
  for (const auto& witness : {torchrun_witness(environment), open_mpi, mpich, pmix, slurm}) {
    if (witness) found.push_back(*witness);
  }
  return found;
}

std::vector<std::string> expand_nodes(const std::string& list) {
  std::vector<std::string> nodes;
  for (const std::string_view item : items_of(list)) {
    const auto more = expanded(item);
    nodes.insert(nodes.end(), more.begin(), more.end());
  }
  return nodes;
}

std::vector<int> expand_counts(const std::string& list) {
  std::vector<int> counts;
  for (const std::string_view item : items_of(list)) {
    const std::size_t open = item.find("(x");
    const auto count = number_of(item.substr(0, open));
    std::optional<int> times = 1;
    if (open != std::string_view::npos) {
      times = item.ends_with(')') ? number_of(item.substr(open + 2, item.size() - open - 3)) : std::nullopt;
    }
    if (!count || !times || static_cast<std::size_t>(*times) > most) {
      fail("tasks per node must have the form '2(x3),1', got '{}'", list);
    }
    counts.insert(counts.end(), static_cast<std::size_t>(*times), *count);
  }
  return counts;
}

}  // namespace tacit
