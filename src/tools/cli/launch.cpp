// `tacit launch`: its flags, and the job that they describe.
#include "launcher/launch.h"

#include <fcntl.h>
#include <fmt/ranges.h>
#include <sched.h>
#include <unistd.h>

#include <cstring>
#include <filesystem>

#include "backends/interface.h"
#include "backends/tcp/share/share_settings.h"
#include "base/error.h"
#include "base/system.h"
#include "base/text.h"
#include "cli/command.h"
#include "cli/flags.h"
#include "session/script_options.h"

namespace tacit::cli {
namespace {

constexpr const char* invitation_variable = "TACIT_INVITATION";

struct LaunchFlags {
  launch::LaunchSettings settings;
  tcp::JobOptions options;
  std::string machines = "1", join, master_address, endpoint, local_address, public_address, state_location;
  std::string loss_pattern, accuracy_pattern;
  std::optional<double> batch_share;
  std::optional<int> position, port;
  bool is_module = false, is_native = false;
  const CLI::App* app = nullptr;

  [[nodiscard]] bool has(const char* flag) const { return app->count(flag) > 0; }
};

// Returns the script or program and its arguments; see split_launch_args().
std::vector<std::string>& launched_words() {
  static std::vector<std::string> words;
  return words;
}

bool is_on_path(const std::string& name) {
  std::istringstream directories(process_environment()("PATH").value_or(""));
  for (std::string directory; std::getline(directories, directory, ':');) {
    if (access((std::filesystem::path(directory) / name).c_str(), X_OK) == 0) return true;
  }
  return false;
}

// Returns the command of each rank, or the one that starts them. As with torchrun, a "--" after the script is
// dropped.
std::vector<std::string> rank_command(const LaunchFlags& flags) {
  std::vector<std::string> words = launched_words();
  if (words.empty()) fail("launch: missing script; for example: tacit launch --nnodes 2 train.py");
  if (flags.is_native) {
    // This executable has the launcher's version, and need not be on the PATH.
    if (words.front() == "tacit") words.front() = std::filesystem::read_symlink("/proc/self/exe");
    return words;
  }
  const bool is_command = flags.settings.starts_ranks;
  if (!flags.is_module && !std::filesystem::exists(words.front()) && !is_on_path(words.front()))
    fail("launch: the {} {} does not exist", is_command ? "program" : "script", words.front());
  if (is_command) {
    words.insert(words.begin(), "--");
  } else if (words.size() == 1 || words[1] != "--") {
    words.insert(words.begin() + 1, "--");
  }
  if (flags.is_module) words.insert(words.begin(), "-m");
  if (!flags.state_location.empty()) words.insert(words.begin(), "--state-location=" + flags.state_location);
  if (!flags.loss_pattern.empty()) words.insert(words.begin(), "--val-loss=" + flags.loss_pattern);
  if (!flags.accuracy_pattern.empty())
    words.insert(words.begin(), "--val-accuracy=" + flags.accuracy_pattern);
  if (flags.batch_share) words.insert(words.begin(), fmt::format("--batch-share={}", *flags.batch_share));
  if (!flags.settings.log_directory.empty())
    words.insert(words.begin(), "--log-dir=" + flags.settings.log_directory);
  words.insert(words.begin(),
               {python_interpreter(), "-u", "-m", is_command ? "tacit._command" : "tacit.run"});
  return words;
}

// Returns the value of --nproc-per-node on this machine.
int count_ranks(const std::string& text) {
  if (const auto number = parse_number<int>(text); number.value_or(0) > 0) return *number;
  if (text != "auto" && text != "gpu" && text != "xpu" && text != "cpu")
    fail("launch: --nproc-per-node must be a positive number, gpu, cpu or auto, got '{}'", text);
  int devices = 0;
  if (text != "cpu") {
    const std::string query =
        shell_words({python_interpreter(), "-c", "import torch; print(torch.accelerator.device_count())"});
    // NOLINTNEXTLINE(cert-env33-c): the words are quoted
    const std::unique_ptr<FILE, int (*)(FILE*)> answer(popen(query.c_str(), "r"), pclose);
    std::array<char, 16> digits{};
    if (answer && std::fgets(digits.data(), digits.size(), answer.get()) != nullptr)
      std::from_chars(digits.data(), digits.data() + digits.size(), devices);
  }
  if (devices > 0) return devices;
  if (text != "auto" && text != "cpu")
    fail("launch: --nproc-per-node is {}, but PyTorch finds no such device", text);
  cpu_set_t cores;
  return sched_getaffinity(0, sizeof cores, &cores) == 0 ? CPU_COUNT(&cores) : 1;
}

tcp::JobOptions job_options(const LaunchFlags& flags) {
  tcp::JobOptions options = flags.options;
  const std::size_t colon = flags.machines.find(':');
  const std::string count = flags.machines.substr(0, colon);
  options.machines = parse_number<int>(count).value_or(0);
  if (options.machines < 1 || (colon != std::string::npos && flags.machines.substr(colon + 1) != count))
    fail("launch: --nnodes must be one positive number, got {}", flags.machines);
  options.method = without_recipe_file(options.method);  // the other machines may not have it
  return options;
}

// Throws RuntimeError for a flag that would have no effect on this kind of command.
void reject_unused_flags(const LaunchFlags& flags) {
  const auto reject = [&flags](std::initializer_list<const char*> names, const char* reason) {
    for (const char* name : names) {
      if (flags.has(name)) fail("launch: {} {}", name, reason);
    }
  };
  if (flags.is_native)
    reject({"--method", "--steps", "--steps-per-epoch", "--share", "--min-nodes", "--heartbeat-timeout",
            "--state-location", "--trusted-network", "--site-batch-norm", "--batch-share", "--val-loss",
            "--val-accuracy", "--module", "--command"},
           "is for a script, not for --no-python");
  if (!flags.is_native)
    reject({"--min-ranks", "--respawn"},
           "is for --no-python; a script's job has --min-nodes and --max-restarts");
  if (flags.settings.starts_ranks) reject({"--module"}, "is for a script; write --command python -m MODULE");
  if (flags.settings.log_directory.empty()) reject({"--val-loss", "--val-accuracy"}, "needs --log-dir");
  if (!flags.public_address.empty())
    reject({"--master-addr", "--rdzv-endpoint", "--local-addr"},
           "cannot be combined with --public-addr. The other machines join with the invitation");
  if (!flags.endpoint.empty())
    reject({"--master-addr"}, "has no effect, because --rdzv-endpoint includes the address");
}

bool is_own_host(const std::string& host) {
  try {
    const std::vector<std::string> addresses = resolve_host(host, "--rdzv-endpoint");
    const auto has_address = [&](const Interface& interface) {
      return std::ranges::count(addresses, interface.address) > 0;
    };
    return is_loopback_host(addresses.front()) || std::ranges::any_of(list_interfaces(), has_address);
  } catch (const RuntimeError&) {
    return false;
  }
}

// Returns the address of the default route, or else the host's name. Sends nothing.
std::string own_address() {
  try {
    const Interface interface =
        choose_interface("", "192.0.2.1", [](const std::string&) { return std::nullopt; });
    if (!interface.loopback) return interface.address;
  } catch (const RuntimeError&) {  // NOLINT(bugprone-empty-catch): there is no default route
  }
  return host_name();
}

std::string without_brackets(const std::string& address) {
  return address.starts_with('[') && address.ends_with(']') ? address.substr(1, address.size() - 2) : address;
}

// Finds the first machine, and decides whether it is this one.
tcp::GatewaySettings gateway_settings(const LaunchFlags& flags) {
  tcp::GatewaySettings settings{
      .name = "tacit-" + random_hex(8),
      .invitation = {without_brackets(flags.master_address), flags.port.value_or(tcp::default_gateway_port)},
      .options = std::nullopt,
      .position = flags.position.value_or(-1),
      .address = flags.local_address};
  const std::string invitation =
      flags.join.empty() ? process_environment()(invitation_variable).value_or("") : flags.join;
  unsetenv(invitation_variable);  // NOLINT(concurrency-mt-unsafe): there is one thread
  if (!invitation.empty()) {
    if (flags.position == 0)
      fail("launch: the machine with --node-rank 0 starts the job, and needs no invitation");
    settings.invitation = tcp::Invitation::parse(try_read_file(invitation).value_or(invitation));
    settings.port = flags.port.value_or(0);
    if (flags.has("--nnodes"))
      fmt::print(stderr, "tacit: --join or {} is set, so this machine joins {}\n", invitation_variable,
                 settings.invitation.address());
    return settings;
  }
  const tcp::JobOptions options = job_options(flags);
  bool is_first = flags.position.value_or(0) == 0;
  if (!flags.endpoint.empty() && options.machines > 1) {
    const auto [host, port] = parse_host_port("--rdzv-endpoint", flags.endpoint);
    settings.invitation = {host, port.value_or(settings.invitation.port)};
    if (!flags.position) is_first = is_own_host(host);
  }
  if (flags.position >= options.machines)
    fail("launch: --node-rank must be below --nnodes {}, got {}", options.machines, *flags.position);
  if (!is_first && settings.invitation.host.empty())
    fail("launch: run the command with the invitation that the first machine has printed");
  if (!is_first) return settings;
  settings.options = options;
  if (settings.invitation.host.empty())
    settings.invitation.host = options.machines > 1 ? own_address() : "127.0.0.1";
  const auto is_set = [](const char* name) { return !process_environment()(name).value_or("").empty(); };
  if (options.machines == 1 || !(is_set("TACIT_SECRET") || is_set("TACIT_SECRET_FILE")))
    settings.invitation.secret = random_hex(32);
  return settings;
}

// Lets the other machines connect to --public-addr, whereas this one listens on its own port.
void apply_public_address(const LaunchFlags& flags, tcp::GatewaySettings& settings) {
  if (flags.public_address.empty()) return;
  const auto [host, port] = parse_host_port("--public-addr", flags.public_address);
  settings.port = flags.port.value_or(tcp::default_gateway_port);
  settings.public_port = port.value_or(settings.port);
  settings.address = host;
  if (!settings.options) return;
  settings.invitation.host = host;
  settings.invitation.port = settings.public_port;
}

std::string launched_command(const LaunchFlags& flags) {
  const std::string words = shell_words(launched_words());
  if (flags.is_native) return "--no-python " + words;
  if (flags.settings.starts_ranks) return "--command " + words;
  return flags.is_module ? "-m " + words : words;
}

std::string ranks_per_machine(const LaunchFlags& flags, const tcp::JobOptions& options) {
  return (flags.has("--nproc-per-node") ? flags.options : options).ranks_per_machine;
}

// Returns the command that starts a job with this machine as the first.
std::string first_machine_command(const LaunchFlags& flags, const tcp::JobOptions& options, int port) {
  std::vector<std::string> words = {"--nproc-per-node", ranks_per_machine(flags, options)};
  if (!flags.public_address.empty()) {
    words.insert(words.end(), {"--public-addr", flags.public_address});
    port = flags.port.value_or(tcp::default_gateway_port);
  }
  if (port != tcp::default_gateway_port) words.insert(words.end(), {"--master-port", std::to_string(port)});
  const auto defaults = tcp::JobOptions().flags();
  for (const auto& [flag, values] : options.flags()) {
    if (values == defaults.at(flag) && flag != "--nnodes") continue;
    for (const std::string& value : values) {
      words.push_back(flag);
      if (!value.empty()) words.push_back(value);
    }
  }
  if (flags.has("--log-dir")) words.insert(words.end(), {"--log-dir", flags.settings.log_directory});
  if (flags.has("--state-location")) words.insert(words.end(), {"--state-location", flags.state_location});
  if (flags.batch_share) words.insert(words.end(), {"--batch-share", fmt::format("{}", *flags.batch_share)});
  return fmt::format("{} launch {} {}", tcp::ShareSettings(options.share).program, shell_words(words),
                     launched_command(flags));
}

// Returns how to continue from this machine's mirror.
std::string recovery_hint(const LaunchFlags& flags, tcp::JobOptions options,
                          const launch::LaunchSettings& settings) {
  const std::string restore = tcp::ShareSettings(options.share).restore_command();
  std::string hint =
      "If the script cannot load a later save, stop the job, and run this on each machine:\n  " + restore;
  if (settings.is_first) return hint;
  --options.machines;
  options.min_machines = std::min(options.min_machines, options.machines);
  return fmt::format(
      "{}\nOnly if you cannot start the job on the first machine again, start a new job here:\n  {} && {}",
      hint, restore, first_machine_command(flags, options, settings.first.port));
}

// Prints a command without the secret in its arguments, which all local users could read.
void print_invitation(const LaunchFlags& flags, const tcp::GatewaySettings& gateway) {
  const bool is_arranged = flags.position && !flags.master_address.empty();  // by a script or a scheduler
  if (gateway.options->machines == 1 || (is_arranged && gateway.invitation.secret.empty())) return;
  fmt::print(stderr,
             "tacit: the job needs {0} machines. On each other one, run:\n  {1}={2} tacit launch {3}\n"
             "Or pass --join {2} as an option, which other users can see for a moment.\n",
             gateway.options->machines, invitation_variable, shell_quote(gateway.invitation.text()),
             launched_command(flags));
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

int launch_job(const LaunchFlags& flags) {
  reject_unused_flags(flags);
  launch::LaunchSettings settings = flags.settings;
  settings.command = rank_command(flags);
  settings.is_script = !flags.is_native;
  tcp::GatewaySettings place = gateway_settings(flags);
  place.launch_command = [&flags, port = place.invitation.port](const tcp::JobOptions& options) {
    return first_machine_command(flags, options, port);
  };
  apply_public_address(flags, place);
  if (place.options && settings.is_script) check_script_options(*place.options);
  const std::unique_ptr<tcp::Gateway> gateway = tcp::make_gateway(place);
  if (place.options) print_invitation(flags, place);
  const tcp::JobOptions options =
      *gateway->await([](const auto& state) { return state.options.has_value(); }).options;
  job_options(flags).check_agreement(options,
                                     [&](const std::string& flag) { return flags.has(flag.c_str()); });
  if (settings.respawns > 0 && options.min_ranks == 0)
    fail(
        "launch: --respawn has no effect, because any failure stops this job; set --min-ranks, or use "
        "--max-restarts");
  settings.ranks = count_ranks(ranks_per_machine(flags, options));
  settings.first = place.invitation;
  settings.is_first = place.options.has_value();
  settings.recovery_hint = recovery_hint(flags, options, settings);
  return launch::launch(settings, *gateway, place.name);
}

void execute(const LaunchFlags& flags) {
  ensure_standard_streams();
  std::exit(launch_job(flags));  // NOLINT(concurrency-mt-unsafe): the gateway's thread has ended
}

void add_torchrun_flags(CLI::App& app, LaunchFlags& flags) {
  // torchrun also accepts each name with underscores, and reads a variable for it.
  const auto add = [&app](const std::string& name, auto& value, const char* help) {
    std::string alias = name, variable = "PET_" + name;
    std::ranges::replace(alias, '-', '_');
    for (char& letter : variable) letter = letter == '-' ? '_' : static_cast<char>(std::toupper(letter));
    const std::string names = alias == name ? "--" + name : fmt::format("--{},--{}", name, alias);
    return app.add_option(names, value, help)->envname(variable)->group("Flags as in torchrun");
  };
  add("nnodes", flags.machines, "Number of machines")->type_name("INT")->capture_default_str();
  add("nproc-per-node", flags.options.ranks_per_machine,
      "Ranks on this machine, or gpu, cpu or auto (default: as on the first machine, or 1)");
  add("node-rank", flags.position,
      "Position of this machine (default: by host name, after the first machine)")
      ->check(at_least(0));
  add("master-addr", flags.master_address,
      "Address of the first machine (default: that of its default route)");
  add("master-port", flags.port, "The open port (default: 29600)")->check(CLI::Range(1, 65535));
  add("rdzv-endpoint", flags.endpoint, "Address and port of the first machine, such as a:29600");
  add("rdzv-id", flags.settings.run_id, "Value of TORCHELASTIC_RUN_ID");
  add("local-addr", flags.local_address, "Address at which the other machines can reach this one");
  add("max-restarts", flags.options.max_restarts, "Restarts of all ranks after a failure")
      ->check(at_least(0))
      ->capture_default_str();
  add("log-dir", flags.settings.log_directory,
      "Also append the output to rank.N.out and rank.N.err in this directory, and write a script's run log "
      "to site.N");
  add("tee", flags.settings.tee,
      "Prefix the lines of standard output (1), standard error (2) or both (3) with the rank")
      ->check(CLI::Range(0, 3));
  app.add_flag("-m,--module", flags.is_module, "The script is the name of a module")
      ->group("Flags as in torchrun");
  app.add_flag("--no-python,--no_python", flags.is_native,
               "Run a program with its own session, such as `tacit run`, instead of a script")
      ->group("Flags as in torchrun");
  // These select what tacit always does.
  app.add_flag("--standalone")->group("");
  app.add_option("--rdzv-backend,--rdzv_backend")->group("");
}

void add_script_flags(CLI::App& app, LaunchFlags& flags) {
  tcp::JobOptions& options = flags.options;
  const auto add = [&app](const char* name, auto& value, const char* help) {
    return app.add_option(name, value, help)->group("Flags for a script");
  };
  app.add_flag(
         "--command", flags.settings.starts_ranks,
         "Run a command once per machine, such as `accelerate launch train.py`, that starts --nproc-per-node "
         "workers with a launcher or with multiprocessing.spawn")
      ->group("Flags for a script");
  add("--method", options.method, method_help)->capture_default_str();
  add("--ranks-per-site", options.ranks_per_site,
      "Let DDP span each N consecutive ranks (default: the ranks of each machine)")
      ->check(at_least(1));
  add("--steps", options.steps, "Total optimizer steps, if the method needs them")->check(at_least(1));
  add("--steps-per-epoch", options.steps_per_epoch, "Optimizer steps per epoch, if the method needs them")
      ->check(at_least(1));
  add("--share", options.share,
      "Copy this file or directory from the first machine before each start, and mirror it after each save; "
      "repeatable")
      ->allow_extra_args(false);
  add("--min-nodes", options.min_machines,
      "Continue if machines are lost, while this many remain, including the first (default: any loss "
      "stops the job)")
      ->check(at_least(1));
  add("--heartbeat-timeout", options.heartbeat_timeout_s,
      "Seconds after which a silent machine counts as lost")
      ->check(above_zero())
      ->capture_default_str();
  app.add_flag(
         "--trusted-network", options.trusts_network,
         "In a cluster, send dense rounds and the script's collectives through its own backend, such as "
         "NCCL, without encryption")
      ->group("Flags for a script");
  app.add_flag("--site-batch-norm", options.confines_batch_norm,
               "Compute SyncBatchNorm's statistics within each site, instead of waiting for the other sites "
               "in each layer")
      ->group("Flags for a script");
  add("--batch-share", flags.batch_share,
      "This machine's share of the global batch, such as 0.75 or its samples per step. Give it on all "
      "machines if "
      "their batch sizes differ (default: by the number of ranks)")
      ->check(above_zero());
  add("--val-loss", flags.loss_pattern,
      "Regular expression that finds the validation loss in rank 0's standard output, for the run log of "
      "--log-dir, such as 'test loss (\\S+)'");
  add("--val-accuracy", flags.accuracy_pattern, "The same for the validation accuracy");
  add("--state-location", flags.state_location,
      "Where this machine keeps the state of `auto`: device or host (default: on the device if it fits)")
      ->check(CLI::IsMember({"device", "host"}));
}

void add_supervision_flags(CLI::App& app, LaunchFlags& flags) {
  const auto add = [&app](const char* name, auto& value, const char* help) {
    return app.add_option(name, value, help)->check(at_least(0))->capture_default_str();
  };
  add("--min-ranks", flags.options.min_ranks,
      "Continue after a failure while this many ranks remain; 0 means all")
      ->group("Flags for --no-python");
  add("--respawn", flags.settings.respawns,
      "Restarts of each failed rank, which then rejoins; requires --min-ranks")
      ->group("Flags for --no-python");
  add("--grace", flags.settings.grace_s,
      "Seconds that the remaining ranks get to exit after a failure, and again after SIGTERM");
  add("--stop-timeout", flags.settings.stop_timeout_s,
      "Seconds between the first Ctrl-C or SIGTERM and killing all ranks");
  app.add_flag("--verbose", flags.settings.verbose, "Log the start and the exit of each rank");
}

// Moves an invitation with a secret from the command line to the environment, which other users cannot read.
void hide_invitation(char* value) {
  constexpr std::size_t secret_digits = 64;
  if (value == nullptr || std::string_view(value).find('@') != secret_digits) return;
  setenv(invitation_variable, value, 1);  // NOLINT(concurrency-mt-unsafe): there is one thread
  std::memset(value, 0, std::strlen(value));
}

}  // namespace

int split_launch_args(const CLI::App& program, int argc, char** argv) {
  constexpr std::string_view join = "--join";
  if (argc < 2 || std::string_view(argv[1]) != "launch") return argc;
  const CLI::App& app = *program.get_subcommand("launch");
  int kept = 2, next = 2;
  while (next < argc && argv[next][0] == '-' && std::string_view(argv[next]) != "--") {
    const std::string name = std::string(argv[next]).substr(0, std::strcspn(argv[next], "="));
    const CLI::Option* const flag = app.get_option_no_throw(name);
    if (flag == nullptr) reject_unknown_flag(app, "launch", name);
    const bool is_joined = argv[next][name.size()] == '=';
    const int words = !is_joined && flag->get_items_expected_max() > 0 && next + 1 < argc ? 2 : 1;
    char* const value = is_joined ? argv[next] + name.size() + 1 : argv[next + 1];
    if (name == join) hide_invitation(value);
    const bool is_hidden = name == join && value != nullptr && *value == '\0';
    if (!is_hidden) kept = static_cast<int>(std::copy_n(argv + next, words, argv + kept) - argv);
    next += words;
  }
  if (next < argc && std::string_view(argv[next]) == "--") ++next;
  launched_words().assign(argv + next, argv + argc);
  return kept;
}

void add_launch_command(CLI::App& program) {
  auto [app, flags] = add_command<LaunchFlags>(
      program, "launch", "Start this machine's ranks of a job, in place of torchrun", execute);
  app.footer(
      "The flags are followed by a script and its arguments:\n"
      "  first$  tacit launch --nnodes 2 --nproc-per-node 8 train.py --lr 3e-4\n"
      "  other$  TACIT_INVITATION=... tacit launch train.py --lr 3e-4\n"
      "Or by a trainer's command:\n"
      "  tacit launch --nnodes 2 --nproc-per-node 8 --command accelerate launch train.py\n"
      "Or by a native program:\n"
      "  tacit launch --nproc-per-node 4 --no-python tacit run --backend tcp\n"
      "In the arguments of a script or command, {node_rank} stands for this machine's index, and {nnodes} "
      "for\n"
      "the number of machines.");
  app.add_option("script")  // only for the help; see split_launch_args()
      ->description("The script or program, followed by its arguments")
      ->expected(0, -1);
  app.add_option("--join", flags.join,
                 "Join another machine's job with its invitation, or a file that contains it (default: "
                 "TACIT_INVITATION)");
  app.add_option("--mbit", flags.options.mbit, "Emulate a link by limiting each site's bandwidth, in Mbit/s")
      ->check(above_zero());
  app.add_option("--rtt-ms", flags.options.rtt_ms,
                 "Emulate a link by adding this round-trip time between sites, in milliseconds")
      ->check(at_least(0));
  app.add_option("--public-addr", flags.public_address,
                 "HOST:PORT at which the other machines reach this machine's --master-port, if a container, "
                 "a provider or a tunnel maps that");
  add_torchrun_flags(app, flags);
  add_script_flags(app, flags);
  add_supervision_flags(app, flags);
  flags.app = &app;
}

}  // namespace tacit::cli
