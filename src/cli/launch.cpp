#include "launch/launch.h"

#include <fcntl.h>
#include <fmt/core.h>
#include <unistd.h>

#include <CLI/CLI.hpp>
#include <algorithm>
#include <cstring>
#include <filesystem>
#include <memory>
#include <sstream>

#include "base/error.h"
#include "base/system.h"
#include "base/text.h"
#include "cli/command.h"
#include "cli/flags.h"
#include "launch/agent.h"
#include "world/interface.h"

namespace tacit::cli {
namespace {

struct LaunchFlags {
  launch::Settings settings;
  std::string hosts, hostfile, ssh, endpoint, interface;
  std::vector<std::string> variables;  // NAME or NAME=VALUE
  std::optional<int> least;
  bool agent = false;
};

std::vector<launch::Host> hosts_of(const LaunchFlags& flags) {
  if (!flags.hosts.empty() && !flags.hostfile.empty()) fail("launch: pass either -H or --hostfile, not both");
  if (!flags.hosts.empty()) return launch::parse_hosts(flags.hosts);
  if (flags.hostfile.empty()) return {};
  const auto text = whole_file(flags.hostfile);
  if (!text) fail("launch: cannot read hostfile {}: {}", flags.hostfile, std::strerror(errno));
  return launch::parse_hostfile(*text, flags.hostfile);
}

// Returns the environment to forward to other hosts: the TACIT_* variables and those named with -x.
launch::Variables variables_of(const LaunchFlags& flags) {
  launch::Variables result;
  const Environment environment = process_environment();
  for (char** own = environ; *own != nullptr; ++own) {
    const std::string entry = *own;
    const std::size_t end = entry.find('=');
    if (entry.starts_with("TACIT_") && !entry.starts_with("TACIT_SSH="))
      result[entry.substr(0, end)] = entry.substr(end + 1);
  }
  for (const std::string& given : flags.variables) {
    const std::size_t end = given.find('=');
    const std::string name = given.substr(0, end);
    if (name.empty()) fail("launch: -x: missing variable name in '{}'", given);
    if (end == std::string::npos && !environment(name))
      fail("launch: -x {}: the variable is not set", name);
    result[name] = end == std::string::npos ? *environment(name) : given.substr(end + 1);
  }
  if (!flags.interface.empty()) {
    for (const char* name : interface_variables) result[name] = flags.interface;
  }
  if (flags.settings.respawns > 0) result["TACIT_RESPAWNS"] = std::to_string(flags.settings.respawns);
  return result;
}

std::vector<std::string> words_of(const std::string& text) {
  std::istringstream stream(text);
  return {std::istream_iterator<std::string>(stream), std::istream_iterator<std::string>()};
}

// --rdzv-endpoint HOST:PORT sets both --master-addr and --master-port.
void take_endpoint(LaunchFlags& flags) {
  if (flags.endpoint.empty()) return;
  const HostPort endpoint = parse_host_port("--rdzv-endpoint", flags.endpoint);
  flags.settings.master_address = endpoint.host;
  if (endpoint.port) flags.settings.master_port = *endpoint.port;
}

// Returns the command that follows the flags. A leading flag here is a misspelled launcher flag.
std::vector<std::string> command_of(const CLI::App& app) {
  std::vector<std::string> words = app.remaining();
  if (words.empty()) fail("launch: missing command; for example: tacit launch -n 4 -- tacit run");
  if (!words.front().starts_with('-')) return words;
  refuse_flag(app, "launch", words.front());
}

// Returns an address of the first host, where rank 0 runs, that all other hosts can reach.
std::string master_address(const launch::Plan& plan, const LaunchFlags& flags) {
  if (flags.settings.machines > 1)
    fail("launch: --nnodes {} requires --master-addr, the address of the first machine", flags.settings.machines);
  if (plan.groups == 1) return "127.0.0.1";
  if (!plan.hosts[0].local) return plan.hosts[0].address();
  if (!flags.interface.empty()) return choose_outward(flags.interface).address;
  try {
    return choose_interface("", plan.hosts[1].address()).address;
  } catch (const Error&) {
    return flags.settings.own_name;  // the other host's name may be an ssh alias
  }
}

void complete(LaunchFlags& flags, const CLI::App& app) {
  launch::Settings& settings = flags.settings;
  settings.command = command_of(app);
  settings.own_name = host_name();
  settings.hosts = hosts_of(flags);
  take_endpoint(flags);
  settings.variables = variables_of(flags);
  if (settings.remote_path.empty()) settings.remote_path = std::filesystem::read_symlink("/proc/self/exe");
  settings.ssh = words_of(flags.ssh.empty() ? process_environment()("TACIT_SSH").value_or("ssh") : flags.ssh);
  if (settings.ssh.empty()) fail("launch: --ssh must name a program");
  if (settings.folder.empty()) settings.folder = std::filesystem::current_path();
}

// Returns the quorum. By default, `tacit run` with three or more ranks continues with a majority. Other
// commands require all ranks, because they may not support membership changes.
int least_of(const LaunchFlags& flags, int size) {
  if (flags.least) return *flags.least;
  if (const auto said = process_environment()("TACIT_MIN_RANKS")) return number_in<int>(*said).value_or(0);
  const std::vector<std::string>& words = flags.settings.command;
  if (words.size() < 2 || words[1] != "run" || std::filesystem::path(words[0]).filename() != "tacit")
    return 0;
  const auto own = std::find(words.begin(), words.end(), "--min-ranks");
  if (words.end() - own > 1) return number_in<int>(*(own + 1)).value_or(0);
  return size > 2 && flags.settings.max_restarts == 0 ? size / 2 + 1 : 0;
}

// Opens /dev/null for each closed standard stream. Otherwise a pipe could reuse the descriptor and receive
// everything that is printed.
void keep_standard_streams() {
  int number = 0;
  do {
    number = open("/dev/null", O_RDWR);
  } while (number >= 0 && number <= STDERR_FILENO);
  close(number);
}

void work(LaunchFlags& flags, const CLI::App& app) {
  keep_standard_streams();
  if (flags.agent) return launch::work_as_agent();
  complete(flags, app);
  const launch::Plan plan = launch::make_plan(flags.settings);
  flags.settings.least = least_of(flags, plan.size);
  flags.settings.variables["TACIT_MIN_RANKS"] = std::to_string(flags.settings.least);
  if (flags.settings.master_address.empty()) flags.settings.master_address = master_address(plan, flags);
  // Exit with the code of the first rank that failed.
  std::exit(launch::launch(flags.settings, plan));
}

void add_processes(CLI::App& app, LaunchFlags& flags) {
  launch::Settings& settings = flags.settings;
  app.add_option("-n,--np", settings.processes, "Total number of processes (default: all slots)")
      ->check(AtLeast(1));
  app.add_option("-H,--hosts", flags.hosts, "Hosts and their slots, such as a:2,b:2 (default: this machine)");
  app.add_option("--hostfile", flags.hostfile, "File with one host per line, such as: a slots=2");
  app.add_option("--nproc-per-node,--nproc_per_node", settings.per_machine, "Number of processes per machine")
      ->check(AtLeast(1));
  app.add_option("--nnodes", settings.machines, "Number of machines, each running its own `tacit launch`")
      ->check(AtLeast(1))
      ->capture_default_str();
  app.add_option("--node-rank,--node_rank", settings.machine, "Index of this machine, from 0 to NNODES - 1")
      ->capture_default_str();
  app.add_option("--max-restarts,--max_restarts", settings.max_restarts,
                 "Maximum number of times to restart the whole job after a failure")
      ->check(AtLeast(0))
      ->capture_default_str();
}

void add_losses(CLI::App& app, LaunchFlags& flags) {
  app.add_option("--min-ranks", flags.least, "Minimum number of ranks needed to continue; 0 means all")
      ->check(AtLeast(0))
      ->default_str("a majority for `tacit run` with three or more ranks, otherwise 0");
  app.add_option("--respawn", flags.settings.respawns,
                 "Maximum number of times to restart each failed rank on its host; requires --min-ranks above 0")
      ->check(AtLeast(0))
      ->capture_default_str();
}

void add_network(CLI::App& app, LaunchFlags& flags) {
  launch::Settings& settings = flags.settings;
  app.add_option("--master-addr,--master_addr", settings.master_address,
                 "Address of rank 0 (default: the first host)");
  app.add_option("--master-port,--master_port", settings.master_port, "Port of rank 0 (default: a free port)")
      ->check(CLI::Range(1, 65535));
  app.add_option("--rdzv-endpoint,--rdzv_endpoint", flags.endpoint, "Address and port of rank 0, such as a:29500");
  app.add_option("--network-interface", flags.interface, "Network interface for the ranks to use");
  app.add_option("--ssh", flags.ssh,
                 "Remote shell, invoked as SSH HOST COMMAND (default: TACIT_SSH or ssh)");
  app.add_option("--ssh-port", settings.ssh_port, "SSH port")->check(CLI::Range(1, 65535));
  app.add_option("--remote-tacit", settings.remote_path, "Path of tacit on remote hosts (default: the local path)");
}

void add_times(CLI::App& app, launch::Settings& settings) {
  const auto seconds = [&app](const char* name, double& value, const char* help) {
    app.add_option(name, value, help)->check(AtLeast(0))->capture_default_str();
  };
  seconds("--start-timeout", settings.start_s, "Seconds to wait for all hosts to start their processes");
  seconds("--grace", settings.grace_s,
          "Seconds that the remaining ranks get to exit after a failure, and again after SIGTERM");
  seconds("--stop-timeout", settings.stop_s, "Seconds between the first Ctrl-C or SIGTERM and killing all ranks");
  seconds("--lost-timeout", settings.lost_s, "Seconds without a heartbeat before a host is considered lost");
}

void add_surroundings(CLI::App& app, LaunchFlags& flags) {
  app.add_option("-x", flags.variables, "Environment variable to pass to all hosts: NAME or NAME=VALUE")
      ->allow_extra_args(false);
  app.add_option("--workdir", flags.settings.folder, "Working directory on all hosts (default: the current one)");
  app.add_option("--output-filename", flags.settings.output_folder, "Directory for rank.N.out and rank.N.err");
  app.add_flag("--no-prefix", flags.settings.no_prefix, "Do not prefix output lines with the rank");
  app.add_flag("--verbose", flags.settings.verbose, "Log process starts and exits");
  // Internal: the launcher passes this flag when it starts its agent on each host (see launch/agent.h).
  app.add_flag("--agent", flags.agent, "")->group("");
}

}  // namespace

int normalised_launch(const CLI::App& program, int argc, char** argv) {
  static char long_form[] = "--np";
  if (argc < 2 || std::string_view(argv[1]) != "launch") return argc;
  const CLI::App& app = *program.get_subcommand("launch");
  for (int i = 2; i < argc; ++i) {
    if (std::string_view(argv[i]) == "-np") argv[i] = long_form;
    const std::string word = argv[i];
    if (!word.starts_with('-')) return argc;
    if (word == "--") {
      std::copy(argv + i + 1, argv + argc + 1, argv + i);
      return argc - 1;
    }
    const CLI::Option* flag = app.get_option_no_throw(word);
    if (flag != nullptr && flag->get_items_expected_max() > 0) ++i;  // skip the flag's value
  }
  return argc;
}

Command launch_command(CLI::App& program) {
  CLI::App* app = program.add_subcommand("launch", "Start a job on local and remote hosts");
  auto flags = std::make_shared<LaunchFlags>();
  app->prefix_command();
  app->footer("Put the command after the flags: tacit launch -n 4 -- tacit run --backend tcp");
  add_processes(*app, *flags);
  add_losses(*app, *flags);
  add_network(*app, *flags);
  add_times(*app, flags->settings);
  add_surroundings(*app, *flags);
  return {app, [flags, app] { work(*flags, *app); }};
}

}  // namespace tacit::cli
