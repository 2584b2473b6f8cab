// Host lists, rank placement, environment variables and ssh commands. Nothing here starts a process or
// resolves a name.
#include <fmt/ranges.h>

#include <algorithm>
#include <cmath>
#include <filesystem>
#include <set>
#include <sstream>

#include "base/error.h"
#include "base/text.h"
#include "launcher/launch.h"

namespace tacit::launch {
namespace {

// Parses "a", "a:2", "[fe80::1]:2" or "a slots=2".
Host parse_host(const std::string& text, const std::string& where) {
  std::istringstream words(text);
  std::string word, token;
  words >> word;
  const std::size_t open = word.find('['), close = word.find(']', open);
  const bool bracketed = open != std::string::npos;
  if (bracketed && close == std::string::npos) fail("{}: '{}' is missing a ']'", where, word);
  const std::size_t end = bracketed ? close + 1 : std::min(word.find(':'), word.size());
  const std::string rest = word.substr(end);
  if (rest.find(':') != rest.rfind(':'))
    fail("{}: '{}' has more than one ':'; write an IPv6 address as [{}]", where, word, word);
  Host host{bracketed ? word.substr(0, open) + word.substr(open + 1, close - open - 1) : word.substr(0, end)};
  if (host.name.empty()) fail("{}: missing host name; write host or host:slots", where);
  // The name becomes an ssh argument, so it must not look like a flag.
  if (host.name.find_first_of("/,+=") != std::string::npos || shell_quote(host.name) != host.name ||
      host.name.front() == '-')
    fail("{}: '{}' is not a valid host name", where, host.name);
  if (!rest.empty() && rest.front() != ':') fail("{}: '{}' must be host or host:slots", where, word);

  std::vector<std::string> slots;
  if (!rest.empty()) slots.push_back(rest.substr(1));
  while (words >> token) {
    if (!token.starts_with("slots="))
      fail("{}: cannot parse '{}'; write host, host:2 or host slots=2", where, token);
    slots.push_back(token.substr(6));
  }
  if (slots.size() > 1) fail("{}: the slots of host {} are given twice", where, host.name);
  if (slots.empty()) return host;
  constexpr int max_slots = 65536;
  host.slots = parse_number<int>(slots[0]).value_or(0);
  if (host.slots < 1 || host.slots > max_slots)
    fail("{}: host {}: slots must be an integer from 1 to {}, got '{}'", where, host.name, max_slots,
         slots[0]);
  return host;
}

void add(std::vector<Host>& hosts, const Host& host, const std::string& where) {
  const auto same = [&](const Host& other) { return other.address() == host.address(); };
  if (std::any_of(hosts.begin(), hosts.end(), same))
    fail("{}: host {} is listed twice; give it more slots instead, as in {}:2", where, host.name, host.name);
  hosts.push_back(host);
}

// Returns the listed hosts. Without a list, returns this machine, repeated --nnodes times if every machine
// runs its own launcher.
std::vector<Host> resolve_hosts(const Settings& settings) {
  const int machines = settings.machines;
  std::vector<Host> hosts = settings.hosts;
  if (!hosts.empty() && machines > 1) fail("launch: pass either a host list or --nnodes, not both");
  if (hosts.empty() && machines > 1)
    hosts.resize(static_cast<std::size_t>(machines), {settings.local_host_name});
  if (hosts.empty()) hosts = {{"localhost", settings.processes.value_or(0)}};
  for (Host& host : hosts) host.slots = settings.per_machine.value_or(host.slots);
  if (hosts.front().slots == 0) fail("launch: specify the number of processes, for example -n 4");
  return hosts;
}

// Returns whether an environment entry is another launcher's rank variable. A job started from a batch script
// or by mpirun would otherwise inherit conflicting ranks.
bool is_other_launcher_variable(const std::string& entry) {
  std::istringstream prefixes(
      "OMPI_COMM_WORLD_ PMI_ PMIX_ MPI_LOCALRANKID= MPI_LOCALNRANKS= TORCHELASTIC_ ROLE_RANK= ROLE_NAME= "
      "ROLE_WORLD_SIZE= SLURM_PROCID= SLURM_LOCALID= SLURM_NODEID= SLURM_NTASKS= SLURM_NPROCS= SLURM_GTIDS= "
      "SLURM_STEP_ID= SLURM_STEPID= SLURM_STEP_NODELIST= SLURM_TASK_PID=");
  for (std::string prefix; prefixes >> prefix;) {
    if (entry.starts_with(prefix)) return true;
  }
  return false;
}

}  // namespace

std::vector<Host> parse_hosts(const std::string& text) {
  const std::string where = fmt::format("hosts '{}'", text);
  std::vector<Host> hosts;
  std::istringstream words(text + ",");  // so that a trailing comma yields an empty name
  for (std::string word; std::getline(words, word, ',');) add(hosts, parse_host(word, where), where);
  return hosts;
}

std::vector<Host> parse_hostfile(const std::string& text, const std::string& file) {
  std::vector<Host> hosts;
  std::istringstream lines(text);
  std::string line;
  for (int number = 1; std::getline(lines, line); ++number) {
    line.resize(std::min(line.find('#'), line.size()));
    if (line.find_first_not_of(" \t\r") == std::string::npos) continue;
    add(hosts, parse_host(line, fmt::format("{}:{}", file, number)), file);
  }
  if (hosts.empty()) fail("{}: no hosts are listed; write one per line, as in: host slots=2", file);
  return hosts;
}

Plan make_plan(const Settings& settings) {
  const int machines = settings.machines, machine = settings.machine;
  if (machine < 0 || machine >= machines)
    fail("launch: --node-rank must be from 0 to {} (--nnodes {}), got {}", machines - 1, machines, machine);
  const std::vector<Host> hosts = resolve_hosts(settings);
  int slots = 0;
  std::string list;
  for (const Host& host : hosts) {
    slots += host.slots;
    list += fmt::format("{}{}:{}", list.empty() ? "" : ", ", host.name, host.slots);
  }
  const int size = settings.processes.value_or(slots);
  if (machines > 1 && size != slots)
    fail("launch: {} machines with {} processes each make {} processes, but -n is {}", machines,
         hosts.front().slots, slots, size);
  if (settings.hosts.empty() && size != slots)
    fail("launch: -n {} conflicts with --nproc-per-node {}; pass only one of them", size, slots);
  if (size > slots)
    fail("launch: {} processes do not fit into {} slot{} ({}); add slots, as in host:4, or use -n {}", size,
         slots, slots == 1 ? "" : "s", list, slots);
  // A "user@" name never matches, because running as another user needs ssh even on this machine.
  const std::string& own = settings.local_host_name;
  const std::set<std::string> local = {"localhost", "127.0.0.1", "::1", own, own.substr(0, own.find('.'))};
  Plan plan{{}, size, 0};
  std::string local_name;
  for (int first = 0; first < size; first += plan.hosts.back().slots) {
    Host host = hosts[plan.hosts.size()];
    host.local = local.contains(host.name);
    if (host.local && machines == 1 && !local_name.empty())
      fail("launch: hosts {} and {} are both this machine; list it once, with more slots", local_name,
           host.name);
    if (host.local) local_name = host.name;
    host.slots = std::min(host.slots, size - first);
    host.first_rank = first;
    host.group = plan.groups++;
    plan.hosts.push_back(host);
  }
  if (machines > 1) plan.hosts = {plan.hosts[static_cast<std::size_t>(machine)]};
  return plan;
}

Variables host_variables(const Plan& plan, const Host& host) {
  return {{"WORLD_SIZE", std::to_string(plan.size)},
          {"LOCAL_WORLD_SIZE", std::to_string(host.slots)},
          {"GROUP_RANK", std::to_string(host.group)},
          {"GROUP_WORLD_SIZE", std::to_string(plan.groups)}};
}

std::vector<std::string> build_environment(const char* const* inherited, const Variables& added) {
  std::vector<std::string> result;
  for (; *inherited != nullptr; ++inherited) {
    const std::string entry = *inherited;
    if (!is_other_launcher_variable(entry) && !added.contains(entry.substr(0, entry.find('='))))
      result.push_back(entry);
  }
  for (const auto& [name, value] : added) result.push_back(fmt::format("{}={}", name, value));
  return result;
}

std::vector<std::string> agent_command(const Host& host, const Settings& settings) {
  if (host.local) return {"/proc/self/exe", "launch", "--agent"};
  std::vector<std::string> words = settings.ssh;
  if (std::filesystem::path(words.front()).filename() == "ssh") {
    // Disable interactive prompts, and enable keepalives to detect a dead connection.
    const std::string connect_timeout =
        fmt::format("ConnectTimeout={:.0f}", std::ceil(settings.start_timeout_s));
    words.insert(words.end(), {"-x", "-T", "-o", "BatchMode=yes", "-o", "ServerAliveInterval=10", "-o",
                               "ServerAliveCountMax=3", "-o", connect_timeout});
    if (settings.ssh_port) words.insert(words.end(), {"-p", std::to_string(*settings.ssh_port)});
  }
  words.push_back(host.name);
  words.push_back(fmt::format("exec {} launch --agent", shell_quote(settings.remote_path)));
  return words;
}

std::string describe_connection_failure(const Host& host, const Settings& settings, int code) {
  if (host.local) return "the local agent did not start";
  if (code == 126 || code == 127)
    return fmt::format(
        "{} is missing or not executable on that host; install tacit there at the same path, or pass its "
        "location with --remote-tacit",
        settings.remote_path);
  const std::string ssh = fmt::format("{}", fmt::join(settings.ssh, " "));
  return fmt::format("{} failed to connect (code {}); check that `{}{} {} true` works without prompting", ssh,
                     code, ssh, settings.ssh_port ? fmt::format(" -p {}", *settings.ssh_port) : "",
                     host.name);
}

}  // namespace tacit::launch
