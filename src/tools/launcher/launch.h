// Starts a job's processes on one or more hosts and ensures that none outlives the job.
#pragma once

#include <map>
#include <optional>
#include <string>
#include <vector>

namespace tacit::launch {

// A machine, its number of process slots and, after planning, its ranks.
struct Host {
  std::string name;  // ssh destination; may begin with "user@"
  int slots = 1;
  bool local = true;              // reachable without ssh
  int first_rank = 0, group = 0;  // group: index among the job's hosts

  // Returns the name without "user@".
  [[nodiscard]] std::string address() const { return name.substr(name.rfind('@') + 1); }
  bool operator==(const Host&) const = default;
};

// Parses e.g. "a:2,user@b,[fe80::1]:4". Slots default to 1. Throws Error for malformed or duplicate hosts.
std::vector<Host> parse_hosts(const std::string& text);
// Parses one host per line: "a", "a:2" or "a slots=2". '#' starts a comment. `file` is used in error
// messages.
std::vector<Host> parse_hostfile(const std::string& text, const std::string& file);

using Variables = std::map<std::string, std::string>;

// The launcher's options.
struct Settings {
  std::vector<std::string> command;
  std::optional<int> processes;    // total for the job
  std::optional<int> per_machine;  // processes on each host
  std::vector<Host> hosts;         // empty: only this machine
  int machines = 1, machine = 0;   // torchrun's --nnodes and --node-rank; excludes `hosts`
  std::string local_host_name;     // this machine's host name
  int sites = 0;  // if positive, the processes are this many independent sites on this machine
  std::optional<double> site_mbit_per_s;  // each site's bandwidth

  std::string working_directory;  // on all hosts
  Variables variables;            // environment variables for all ranks
  std::string master_address;     // address of rank 0
  std::optional<int> master_port;
  std::vector<std::string> ssh;  // the ssh program and its flags
  std::optional<int> ssh_port;
  std::string remote_path;  // path of tacit on the other hosts

  int max_restarts = 0;
  int min_ranks = 0;                // continue after failures while this many remain; 0: stop on any failure
  int respawns = 0;                 // times that each failed rank is restarted to rejoin
  double start_timeout_s = 30;      // for all hosts to start their processes
  double grace_s = 5;               // from a failure to SIGTERM, and from there to SIGKILL
  double stop_timeout_s = 60;       // from the first Ctrl-C or SIGTERM to SIGKILL
  double heartbeat_timeout_s = 60;  // between the launcher and its agents
  std::string output_directory;     // for rank.N.out and rank.N.err; empty: no files
  bool no_prefix = false, verbose = false;
};

struct Plan {
  std::vector<Host> hosts;  // the hosts that this launcher starts; each slot is one process
  int size = 0;             // processes in the whole job
  int groups = 1;           // hosts in the whole job
};

// Assigns ranks to hosts in order. Throws Error if there are too few slots.
Plan make_plan(const Settings& settings);

// Returns the torchrun variables shared by a host's ranks, that is, all but RANK and LOCAL_RANK.
Variables host_variables(const Plan& plan, const Host& host);

// Returns "NAME=value" entries: `inherited` (in the format of `environ`) without other launchers' rank
// variables, followed by `added`.
std::vector<std::string> build_environment(const char* const* inherited, const Variables& added);

// Returns the command that starts a host's agent, locally or through ssh. A remote shell not named ssh is run
// as PROGRAM HOST COMMAND, without ssh's flags.
std::vector<std::string> agent_command(const Host& host, const Settings& settings);

// Returns a diagnosis and advice for an agent that did not respond. `code` is the exit code of ssh.
std::string describe_connection_failure(const Host& host, const Settings& settings, int code);

// Runs the job and returns its exit code: 0, the code of the first failed rank, or 128 + the signal that
// stopped the launcher. Throws Error if the job cannot be started.
int launch(const Settings& settings, const Plan& plan);

}  // namespace tacit::launch
