#include "launcher/launch.h"

#include <fcntl.h>
#include <fmt/core.h>
#include <unistd.h>

#include <algorithm>
#include <cstring>
#include <filesystem>
#include <set>
#include <sstream>

#include "backends/interface.h"
#include "base/error.h"
#include "base/system.h"
#include "base/text.h"
#include "cli/command.h"
#include "cli/flags.h"
#include "launcher/agent.h"

namespace tacit::cli {
namespace {

struct LaunchFlags {
  launch::Settings settings;
  std::string hosts, hostfile, ssh, endpoint, interface;
  std::vector<std::string> variables;  // NAME or NAME=VALUE
  std::optional<int> min_ranks;
  bool agent = false;
  const CLI::App* app = nullptr;  // holds the command that follows the flags
};

std::vector<launch::Host> resolve_hosts(const LaunchFlags& flags) {
  if (!flags.hosts.empty() && !flags.hostfile.empty()) fail("launch: pass either -H or --hostfile, not both");
  if (!flags.hosts.empty()) return launch::parse_hosts(flags.hosts);
  if (flags.hostfile.empty()) return {};
  const auto text = try_read_file(flags.hostfile);
  if (!text) fail("launch: cannot read hostfile {}: {}", flags.hostfile, std::strerror(errno));
  return launch::parse_hostfile(*text, flags.hostfile);
}

// Returns the environment to forward to other hosts: the TACIT_* variables and those named with -x.
launch::Variables forwarded_variables(const LaunchFlags& flags) {
  launch::Variables result;
  const Environment environment = process_environment();
  for (char** variable = environ; *variable != nullptr; ++variable) {
    const std::string entry = *variable;
    const std::size_t end = entry.find('=');
    if (entry.starts_with("TACIT_") && !entry.starts_with("TACIT_SSH="))
      result[entry.substr(0, end)] = entry.substr(end + 1);
  }
  for (const std::string& assignment : flags.variables) {
    const std::size_t end = assignment.find('=');
    const std::string name = assignment.substr(0, end);
    if (name.empty()) fail("launch: -x: missing variable name in '{}'", assignment);
    if (end == std::string::npos && !environment(name)) fail("launch: -x {}: the variable is not set", name);
    result[name] = end == std::string::npos ? *environment(name) : assignment.substr(end + 1);
  }
  if (!flags.interface.empty()) {
    for (const char* name : interface_variables) result[name] = flags.interface;
  }
  if (flags.settings.respawns > 0) result["TACIT_RESPAWNS"] = std::to_string(flags.settings.respawns);
  return result;
}

// Returns the command that follows the flags. A leading flag here is a misspelled launcher flag.
std::vector<std::string> remaining_command(const CLI::App& app) {
  std::vector<std::string> args = app.remaining();
  if (args.empty()) fail("launch: missing command; for example: tacit launch -n 4 -- tacit run");
  if (!args.front().starts_with('-')) return args;
  reject_unknown_flag(app, "launch", args.front());
}

// Returns an address of the first host, where rank 0 runs, that all other hosts can reach.
std::string master_address(const launch::Plan& plan, const LaunchFlags& flags) {
  if (flags.settings.machines > 1)
    fail("launch: --nnodes {} requires --master-addr, the address of the first machine",
         flags.settings.machines);
  if (plan.groups == 1) return "127.0.0.1";
  if (!plan.hosts[0].local) return plan.hosts[0].address();
  if (!flags.interface.empty()) return choose_external_interface(flags.interface).address;
  try {
    return choose_interface("", plan.hosts[1].address()).address;
  } catch (const Error&) {
    return host_name();  // the other host's name may be an ssh alias
  }
}

launch::Settings resolve_settings(const LaunchFlags& flags) {
  launch::Settings settings = flags.settings;
  settings.command = remaining_command(*flags.app);
  if (settings.sites > 0) settings.processes = settings.sites;
  settings.local_host_name = host_name();
  settings.hosts = resolve_hosts(flags);
  if (!flags.endpoint.empty()) {
    const HostPort endpoint = parse_host_port("--rdzv-endpoint", flags.endpoint);
    if (endpoint.port && settings.master_port)
      fail("launch: --master-port has no effect, because --rdzv-endpoint includes a port");
    settings.master_address = endpoint.host;
    if (endpoint.port) settings.master_port = *endpoint.port;
  }
  settings.variables = forwarded_variables(flags);
  if (settings.remote_path.empty()) settings.remote_path = std::filesystem::read_symlink("/proc/self/exe");
  std::istringstream ssh(flags.ssh.empty() ? process_environment()("TACIT_SSH").value_or("ssh") : flags.ssh);
  for (std::string word; ssh >> word;) settings.ssh.push_back(word);
  if (settings.ssh.empty()) fail("launch: --ssh must name a program");
  if (settings.working_directory.empty()) settings.working_directory = std::filesystem::current_path();
  return settings;
}

// Returns the quorum. By default, `tacit run` with three or more ranks continues with a majority. Other
// commands require all ranks, because they may not support membership changes.
int resolve_min_ranks(const LaunchFlags& flags, const std::vector<std::string>& args, int size) {
  if (flags.min_ranks) return *flags.min_ranks;
  if (const auto from_env = process_environment()("TACIT_MIN_RANKS"))
    return parse_number<int>(*from_env).value_or(0);
  if (args.size() < 2 || args[1] != "run" || std::filesystem::path(args[0]).filename() != "tacit") return 0;
  const auto flag = std::find(args.begin(), args.end(), "--min-ranks");
  if (args.end() - flag > 1) return parse_number<int>(*(flag + 1)).value_or(0);
  return size > 2 && flags.settings.max_restarts == 0 ? size / 2 + 1 : 0;
}

// Returns the variables whose values the launcher chooses for each process.
std::set<std::string> reserved_variables(const launch::Settings& settings) {
  if (settings.sites > 0)
    return {"TACIT_SITE", "TACIT_SITE_IFNAME", "TACIT_PORT", "TACIT_ADVERTISE", "TACIT_JOIN"};
  return {"MASTER_ADDR", "MASTER_PORT",      "RANK",       "WORLD_SIZE",
          "LOCAL_RANK",  "LOCAL_WORLD_SIZE", "GROUP_RANK", "GROUP_WORLD_SIZE"};
}

// Throws Error for a variable in -x that the launcher would overwrite.
void reject_overwritten_variables(const LaunchFlags& flags, const launch::Settings& settings) {
  std::set<std::string> reserved = reserved_variables(settings);
  if (!flags.interface.empty()) reserved.insert(interface_variables.begin(), interface_variables.end());
  for (const std::string& assignment : flags.variables) {
    const std::string name = assignment.substr(0, assignment.find('='));
    if (name == "TACIT_MIN_RANKS") fail("launch: -x {} has no effect; use --min-ranks", name);
    if (reserved.contains(name))
      fail("launch: -x {} has no effect, because the launcher sets that variable", name);
  }
}

// Throws Error for a flag that would have no effect on this job.
void reject_unused_flags(const LaunchFlags& flags, const launch::Settings& settings,
                         const launch::Plan& plan) {
  const auto reject = [&flags](std::initializer_list<const char*> names, const char* reason) {
    for (const char* name : names) {
      if (flags.app->count(name) > 0) fail("launch: {} has no effect, because {}", name, reason);
    }
  };
  if (settings.sites > 0)
    reject({"--master-addr", "--master-port", "--rdzv-endpoint", "--network-interface", "--node-rank"},
           "--sites connects the sites through free ports on this machine's loopback interface");
  const auto join = settings.variables.find("TACIT_JOIN");
  if (settings.sites > 0 && join != settings.variables.end() && !join->second.empty())
    fail("launch: TACIT_JOIN has no effect, because --sites starts a job of its own; unset it");
  if (!flags.endpoint.empty()) reject({"--master-addr"}, "--rdzv-endpoint includes the address");
  if (std::ranges::all_of(plan.hosts, &launch::Host::local))
    reject({"--ssh", "--ssh-port", "--remote-tacit"}, "this launcher starts no process on another host");
  if (std::filesystem::path(settings.ssh.front()).filename() != "ssh")
    reject({"--ssh-port"}, "the remote shell is not ssh; include the port in --ssh");
  if (flags.min_ranks.value_or(0) > plan.size)
    fail("launch: --min-ranks {} exceeds the number of processes, {}", settings.min_ranks, plan.size);
  const bool survives_failure = settings.min_ranks > 0 && settings.min_ranks < plan.size;
  if (settings.respawns > 0 && !survives_failure)
    reject(
        {"--respawn"},
        "any failure stops this job; set --min-ranks below the number of processes, or use --max-restarts");
}

// Makes the processes of a local job listen on the loopback interface, unless the user has chosen another.
void default_to_loopback(launch::Variables& variables) {
  for (const char* name : {"GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"}) {
    if (!process_environment()(name)) variables.try_emplace(name, "lo");
  }
  // With the user's own secret, the job may be a site that other machines join.
  const auto secret = variables.find("TACIT_SECRET");
  const bool has_secret = secret != variables.end() && !secret->second.empty();
  const bool is_site = variables.contains("TACIT_SITE") || variables.contains("TACIT_ADVERTISE");
  if (!has_secret && !variables.contains("TACIT_SECRET_FILE") && !is_site)
    variables.try_emplace("TACIT_SITE_IFNAME", "lo");
}

// Opens /dev/null for each closed standard stream. Otherwise a pipe could reuse the descriptor and receive
// everything that is printed.
void ensure_standard_streams() {
  int fd = 0;
  do {
    fd = open("/dev/null", O_RDWR);
  } while (fd >= 0 && fd <= STDERR_FILENO);
  close(fd);
}

void execute(const LaunchFlags& flags) {
  ensure_standard_streams();
  if (flags.agent) return launch::run_agent();
  launch::Settings settings = resolve_settings(flags);
  if (settings.machines > 1 && settings.command.front().starts_with("python"))
    fmt::print(stderr, "tacit: to run an unmodified DDP script over slow links, omit `{}`\n",
               settings.command.front());
  const launch::Plan plan = launch::make_plan(settings);
  settings.min_ranks = resolve_min_ranks(flags, settings.command, plan.size);
  reject_unused_flags(flags, settings, plan);
  reject_overwritten_variables(flags, settings);
  settings.variables["TACIT_MIN_RANKS"] = std::to_string(settings.min_ranks);
  if (settings.master_address.empty()) settings.master_address = master_address(plan, flags);
  const bool is_local = plan.groups == 1 && plan.hosts.front().local;
  if (is_local && is_loopback_host(settings.master_address)) default_to_loopback(settings.variables);
  // Exit with the code of the first rank that failed.
  std::exit(launch::launch(settings, plan));
}

void add_process_flags(CLI::App& app, LaunchFlags& flags) {
  launch::Settings& settings = flags.settings;
  app.add_option("-n,--np", settings.processes, "Total number of processes (default: all slots)")
      ->check(at_least(1));
  app.add_option("-H,--hosts", flags.hosts, "Hosts and their slots, such as a:2,b:2 (default: this machine)");
  app.add_option("--hostfile", flags.hostfile, "File with one host per line, such as: a slots=2");
  app.add_option("--nproc-per-node,--nproc_per_node", settings.per_machine, "Number of processes per machine")
      ->check(at_least(1));
  app.add_option("--nnodes", settings.machines, "Number of machines, each running its own `tacit launch`")
      ->check(at_least(1))
      ->capture_default_str();
  app.add_option("--node-rank,--node_rank", settings.machine, "Index of this machine, from 0 to NNODES - 1")
      ->capture_default_str();
  app.add_option("--max-restarts,--max_restarts", settings.max_restarts,
                 "Maximum number of times to restart the whole job after a failure")
      ->check(at_least(0))
      ->capture_default_str();
  app.add_option("--min-ranks", flags.min_ranks, "Minimum number of ranks needed to continue; 0 means all")
      ->check(at_least(0))
      ->default_str("a majority for `tacit run` with three or more ranks, otherwise 0");
  app.add_option(
         "--respawn", settings.respawns,
         "Maximum number of times to restart each failed rank on its host; requires --min-ranks above 0")
      ->check(at_least(0))
      ->capture_default_str();
}

void add_site_flags(CLI::App& app, launch::Settings& settings) {
  app.add_option(
         "--sites", settings.sites,
         "Run this many independent sites on this machine; {site} in the command is each one's number")
      ->check(CLI::Range(1, 64))
      ->excludes("--np", "--hosts", "--hostfile", "--nproc-per-node", "--nnodes");
  app.add_option("--mbit", settings.site_mbit_per_s, "Bandwidth of each site in Mbit/s (default: unlimited)")
      ->check(above_zero())
      ->needs("--sites");
}

void add_network_flags(CLI::App& app, LaunchFlags& flags) {
  launch::Settings& settings = flags.settings;
  app.add_option("--master-addr,--master_addr", settings.master_address,
                 "Address of rank 0 (default: the first host)");
  app.add_option("--master-port,--master_port", settings.master_port, "Port of rank 0 (default: a free port)")
      ->check(CLI::Range(1, 65535));
  app.add_option("--rdzv-endpoint,--rdzv_endpoint", flags.endpoint,
                 "Address and port of rank 0, such as a:29500");
  app.add_option("--network-interface", flags.interface, "Network interface for the ranks to use");
  app.add_option("--ssh", flags.ssh, "Remote shell, invoked as SSH HOST COMMAND (default: TACIT_SSH or ssh)");
  app.add_option("--ssh-port", settings.ssh_port, "SSH port")->check(CLI::Range(1, 65535));
  app.add_option("--remote-tacit", settings.remote_path,
                 "Path of tacit on remote hosts (default: the local path)");
}

void add_timeout_flags(CLI::App& app, launch::Settings& settings) {
  const auto seconds = [&app](const char* name, double& value, const char* help) {
    app.add_option(name, value, help)->check(at_least(0))->capture_default_str();
  };
  seconds("--start-timeout", settings.start_timeout_s,
          "Seconds to wait for all hosts to start their processes");
  seconds("--grace", settings.grace_s,
          "Seconds that the remaining ranks get to exit after a failure, and again after SIGTERM");
  seconds("--stop-timeout", settings.stop_timeout_s,
          "Seconds between the first Ctrl-C or SIGTERM and killing all ranks");
  seconds("--lost-timeout", settings.heartbeat_timeout_s,
          "Seconds without a heartbeat before a host is considered lost");
}

void add_environment_flags(CLI::App& app, LaunchFlags& flags) {
  app.add_option("-x", flags.variables, "Environment variable to pass to all hosts: NAME or NAME=VALUE")
      ->allow_extra_args(false);
  app.add_option("--workdir", flags.settings.working_directory,
                 "Working directory on all hosts (default: the current one)");
  app.add_option("--output-filename", flags.settings.output_directory,
                 "Directory for rank.N.out and rank.N.err");
  app.add_flag("--no-prefix", flags.settings.no_prefix, "Do not prefix output lines with the rank");
  app.add_flag("--verbose", flags.settings.verbose, "Log process starts and exits");
  // Internal: the launcher passes this flag when it starts its agent on each host (see launcher/agent.h).
  app.add_flag("--agent", flags.agent, "")->group("");
}

}  // namespace

int normalize_launch_args(const CLI::App& program, int argc, char** argv) {
  static char long_form[] = "--np";
  if (argc < 2 || std::string_view(argv[1]) != "launch") return argc;
  const CLI::App& app = *program.get_subcommand("launch");
  for (int i = 2; i < argc; ++i) {
    if (std::string_view(argv[i]) == "-np") argv[i] = long_form;
    const std::string arg = argv[i];
    if (!arg.starts_with('-')) return argc;
    if (arg == "--") {
      std::copy(argv + i + 1, argv + argc + 1, argv + i);
      return argc - 1;
    }
    const CLI::Option* flag = app.get_option_no_throw(arg);
    if (flag != nullptr && flag->get_items_expected_max() > 0) ++i;  // skip the flag's value
  }
  return argc;
}

void add_launch_command(CLI::App& program) {
  auto [app, flags] =
      add_command<LaunchFlags>(program, "launch", "Start a job on local and remote hosts", execute);
  app.prefix_command();
  app.footer(
      "These flags are for a command, as in: tacit launch -n 4 -- tacit run --backend tcp\n\n"
      "A Python script in its place runs as a DDP job over slow links:\n"
      "  tacit launch --nnodes 2 --nproc-per-node 8 train.py\n"
      "  TACIT_INVITATION=... tacit launch train.py\n"
      "That has its own flags, such as --method and --share; see tacit launch --help train.py");
  add_process_flags(app, flags);
  add_site_flags(app, flags.settings);
  add_network_flags(app, flags);
  add_timeout_flags(app, flags.settings);
  add_environment_flags(app, flags);
  flags.app = &app;
}

}  // namespace tacit::cli
