#include "launcher/launch.h"

#include <netinet/in.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <csignal>
#include <cstring>
#include <set>

#include "base/error.h"
#include "base/system.h"
#include "launcher/agent.h"
#include "launcher/output.h"
#include "launcher/process.h"
#include "launcher/slow_link.h"

namespace tacit::launch {
namespace {

// Returns an unused local port below the ephemeral range.
int free_port() {
  constexpr int first = 20000, count = 12000;
  for (int i = 0; i < 200; ++i) {
    const int port = first + std::stoi(random_hex(3), nullptr, 16) % count;
    const Stream socket(::socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0));
    sockaddr_in address{};
    address.sin_family = AF_INET;
    address.sin_port = htons(static_cast<std::uint16_t>(port));
    if (bind(socket.get(), reinterpret_cast<sockaddr*>(&address), sizeof address) == 0) return port;
  }
  fail("launch: found no free port from {} to {}; specify one with --master-port", first, first + count);
}

// Returns the variables shared by all ranks in one attempt.
Variables shared_variables(const Settings& settings, int restart) {
  // Separately started launchers cannot agree on a random port, job ID or secret.
  const bool separate_launchers = settings.machines > 1;
  const int port = settings.master_port ? *settings.master_port : separate_launchers ? 29500 : free_port();
  Variables variables = settings.variables;
  if (settings.sites == 0) {
    variables["MASTER_ADDR"] = settings.master_address;
    variables["MASTER_PORT"] = std::to_string(port);
    variables["TACIT_LAUNCH"] = "1";
  }
  static const std::string launch_id = random_hex(8);
  variables["TACIT_LAUNCH_ID"] = launch_id;
  variables["TACIT_RESTART"] = std::to_string(restart);
  if (separate_launchers) return variables;
  variables["TACIT_JOB"] = random_hex(8);
  // A secret that the user provides, as a variable or a file, takes precedence.
  std::string& secret = variables["TACIT_SECRET"];
  if (secret.empty() && !variables.contains("TACIT_SECRET_FILE")) secret = random_hex(32);
  return variables;
}

// Returns the variables with which each local site finds the others, and starts the links between them.
std::vector<Variables> connect_sites(const Settings& settings) {
  std::set<int> ports;
  while (std::ssize(ports) < settings.sites) ports.insert(free_port());
  const double bytes_per_s = settings.site_mbit_per_s.value_or(0) * 1e6 / 8 / std::max(1, settings.sites - 1);
  std::vector<Variables> sites;
  for (const int port : ports) {
    const int advertised = bytes_per_s > 0 ? start_slow_link(port, bytes_per_s) : port;
    sites.push_back(
        {{"TACIT_SITE", fmt::format("local{}", sites.size())},
         {"TACIT_SITE_IFNAME", "lo"},
         {"TACIT_PORT", std::to_string(port)},
         {"TACIT_ADVERTISE", fmt::format("127.0.0.1:{}", advertised)},
         {"TACIT_JOIN", sites.empty() ? "" : sites.front().at("TACIT_ADVERTISE")},
         {"TACIT_MIN_SITES", std::to_string(settings.min_ranks > 0 ? settings.min_ranks : settings.sites)},
         {"TACIT_MIN_RANKS", "0"}});
    if (settings.variables.contains("TACIT_MIN_SITES")) sites.back().erase("TACIT_MIN_SITES");
  }
  return sites;
}

// One run of the job, from start to exit. Each restart is a new attempt.
class Attempt {
 public:
  Attempt(const Settings& settings, const Plan& plan, Output& output, const Stream& signals)
      : settings_(settings), plan_(plan), output_(output), signals_(signals) {}

  // Leaves no process running. Agents terminate their remaining ranks when their input closes.
  ~Attempt() {
    const double grace_s = ranks_started_ && !all(&Agent::finished) ? 6 : 0;
    agents_.clear();
    descendants_.terminate(grace_s);
  }

  // Returns the exit code. Throws Error if the job cannot be started.
  int run(int restart) {
    variables_ = shared_variables(settings_, restart);
    for (const Host& host : plan_.hosts) start_agent(host);
    // A stop request before all hosts have responded exits immediately.
    while (!all(&Agent::finished) && monotonic_seconds() < give_up_at_ &&
           (ranks_started_ || stop_requests_ == 0)) {
      poll_events();
      run_timers();
    }
    report_root_cause();
    if (stop_signal_ != 0) return 128 + stop_signal_;
    return root_cause_ ? root_cause_->code : 0;
  }

  // Returns whether a restart might succeed.
  [[nodiscard]] bool is_restartable() const {
    return stop_signal_ == 0 && root_cause_ && !root_cause_->permanent;
  }

 private:
  // A host's agent, or the ssh process that connects to it.
  struct Agent {
    Host host;
    Child process;
    LinePrefixer errors;                            // prefixed with the host name
    std::string stderr_buffer{}, received{};        // unprocessed standard error and message bytes
    double last_received_at = monotonic_seconds();  // also reset while reading is paused
    int started = 0;                                // ranks started so far
    bool greeted = false;
    bool caught_up = false;  // has reported every event that preceded the first failure
    bool finished = false;   // has no processes left, or is unreachable
  };
  struct Failure {
    int code;  // the launcher's exit code
    std::string description;
    bool killed = false;     // by a signal that the launcher did not send
    bool permanent = false;  // a restart would not help
  };

  void start_agent(const Host& host) {
    const std::vector<std::string> command = agent_command(host, settings_);
    Child process = spawn(command, build_environment(environ, {}), Role::agent);
    if (process.error != 0)
      fail("launch: cannot start '{}' to reach host {}: {}", command.front(), host.name,
           std::strerror(process.error));
    agents_.push_back(
        {host, std::move(process), LinePrefixer(fmt::format("tacit launch: host {}: ", host.name))});
    if (settings_.verbose)
      output_.log(fmt::format("ranks {} to {} on host {}{}", host.first_rank,
                              host.first_rank + host.slots - 1, host.name,
                              host.local ? "" : ", via " + command.front()));
  }

  // Waits for events and handles them.
  void poll_events() {
    const bool listening = !output_.full();
    std::vector<const Stream*> from = {&signals_};
    std::vector<Stream*> to = {&output_.out, &output_.err};
    for (Agent& agent : agents_) {
      to.push_back(&agent.process.in);
      if (listening) from.insert(from.end(), {&agent.process.out, &agent.process.err});
    }
    wait_for(from, to, healthy() ? std::min(1.0, settings_.heartbeat_timeout_s / 6) : 0.05);
    while (const int number = next_signal(signals_)) on_signal(number);
    for (Agent& agent : agents_) {
      if (listening) receive(agent);
      if (!listening) agent.last_received_at = monotonic_seconds();
      int status = 0;
      if (waitpid(agent.process.pid, &status, WNOHANG) > 0) on_closed(agent, status);
    }
  }

  // Reads and handles the agent's output. Returns false if there was none.
  bool receive(Agent& agent) {
    const std::string bytes = agent.process.out.read(), errors = agent.process.err.read();
    if (!bytes.empty()) agent.last_received_at = monotonic_seconds();
    agent.received += bytes;
    agent.stderr_buffer += errors;
    // Hold back standard error until the greeting: it may be needed to explain a failed connection.
    agent.greeted = agent.greeted || consume_greeting(agent.received, agent.host.name);
    if (agent.greeted) {
      output_.err.put(agent.errors.put(std::exchange(agent.stderr_buffer, {})));
      consume_messages(agent.received, [&](const Message& message) { handle_message(agent, message); });
    }
    return !(bytes.empty() && errors.empty());
  }

  void handle_message(Agent& agent, const Message& message) {
    if (agent.finished) return;
    switch (message.kind) {
      case MessageKind::out:
      case MessageKind::err: return output_.forward(message);
      case MessageKind::started:
        ++agent.started;
        ++starts_[message.rank];
        running_[message.rank] = message.value;
        if (settings_.verbose) output_.log(name_of(agent, message.rank) + " started");
        return;
      case MessageKind::exited: return on_rank_exited(agent, message.rank, message.value);
      case MessageKind::start_failed: {
        const std::string description = fmt::format("host {}: {}", agent.host.name, message.text);
        if (message.value == 2) fail("launch: {}", description);
        return record_failure({message.value, description, false, true});
      }
      case MessageKind::heartbeat: agent.caught_up = agent.caught_up || message.rank != 0; return;
      case MessageKind::finished: agent.caught_up = agent.finished = true; return;
      default: return;
    }
  }

  void on_rank_exited(const Agent& agent, int rank, int status) {
    const std::string description = fmt::format("{} {}", name_of(agent, rank), describe(status));
    running_.erase(rank);
    output_.end(rank);
    if (settings_.verbose) output_.log(description);
    if (status == 0) {
      if (++done_ == 1) send_all({MessageKind::variable, 0, 0, "TACIT_RESPAWNS=0"});  // the job is finishing
    } else if (has_quorum() &&
               !would_fail_again(status, starts_.at(rank) == 1, monotonic_seconds() - start_time_s_)) {
      output_.log(fmt::format("{}; continuing with {}", description, running_.size() + done_));
    } else {
      record_failure({exit_code(status), description, WIFSIGNALED(status)}, !agent.caught_up);
    }
  }

  // Returns whether the remaining ranks, including those of other launchers, meet min_ranks.
  [[nodiscard]] bool has_quorum() const {
    int elsewhere = plan_.size;
    for (const Host& host : plan_.hosts) elsewhere -= host.slots;
    return settings_.min_ranks > 0 && healthy() &&
           static_cast<int>(running_.size() + done_) + elsewhere >= settings_.min_ranks;
  }

  void on_closed(Agent& agent, int status) {
    // Read only what is available: another process, such as an ssh control master, may keep the pipes open.
    while (receive(agent)) continue;
    output_.err.put(agent.errors.end());
    if (agent.finished) return;
    const std::string& name = agent.host.name;
    if (!agent.greeted && stop_requests_ == 0)
      fail("launch: host {}: {}{}", name,
           describe_connection_failure(agent.host, settings_, exit_code(status)), stderr_suffix(agent));
    const std::string& connector = agent.host.local ? "the local agent" : settings_.ssh.front();
    on_host_lost(
        agent, fmt::format("the connection to host {} was lost ({} {})", name, connector, describe(status)));
  }

  void on_host_lost(Agent& agent, const std::string& description) {
    agent.caught_up = agent.finished = true;
    agent.process.in.close();  // an agent that is still alive then terminates its ranks
    for (int i = 0; i < agent.host.slots; ++i) {
      running_.erase(agent.host.first_rank + i);
      output_.end(agent.host.first_rank + i);
    }
    if (has_quorum())
      return output_.log(fmt::format("{}; continuing with {}", description, running_.size() + done_));
    if (stop_requests_ == 0)
      record_failure({255, description, true});  // ssh's exit code for a lost connection
  }

  void on_signal(int number) {
    if (number == SIGTSTP) return pause();
    if (number == SIGUSR1 || number == SIGUSR2) return signal_all(number);
    if (!root_cause_ && stop_signal_ == 0) stop_signal_ = number;
    scheduled_signals_.emplace(monotonic_seconds() + (++stop_requests_ == 1 ? settings_.stop_timeout_s : 0),
                               SIGKILL);
    if (!ranks_started_ || stop_requests_ > 1) return;
    signal_all(number);
    output_.log(fmt::format("asked all ranks to stop ({}); signal again to kill them", strsignal(number)));
  }

  // Ctrl-Z reaches only the launcher. Stops the ranks as well, and excludes the pause from all timeouts.
  void pause() {
    const double since = monotonic_seconds();
    signal_all(SIGSTOP);
    kill(getpid(), SIGSTOP);
    signal_all(SIGCONT);
    start_deadline_ += monotonic_seconds() - since;
    for (Agent& agent : agents_) agent.last_received_at = monotonic_seconds();
  }

  void run_timers() {
    const double now = monotonic_seconds(), heartbeat_timeout_s = settings_.heartbeat_timeout_s;
    if (!ranks_started_ && healthy() && all(&Agent::greeted)) start_ranks();
    for (Agent& agent : agents_) {
      const bool missing = ranks_started_ ? agent.started < agent.host.slots : !agent.greeted;
      if (missing && now > start_deadline_ && healthy())
        fail("launch: host {} has not started its processes within {} s (--start-timeout){}", agent.host.name,
             settings_.start_timeout_s, stderr_suffix(agent));
      if (ranks_started_ && !agent.finished && now - agent.last_received_at > heartbeat_timeout_s)
        on_host_lost(agent,
                     fmt::format("no heartbeat from host {} for {} s", agent.host.name, heartbeat_timeout_s));
    }
    if (const int error = output_.out.error(); error != 0 && healthy())
      record_failure({error == EPIPE ? 128 + SIGPIPE : 1,
                      fmt::format("cannot write to standard output: {}", std::strerror(error)), true, true});
    if (now > next_heartbeat_at_) send_heartbeat(0);
    if (now > failed_at_ + simultaneous_s && all(&Agent::caught_up)) report_root_cause();
    while (!scheduled_signals_.empty() && scheduled_signals_.begin()->first <= now) {
      report_root_cause();
      signal_all(scheduled_signals_.begin()->second);
      scheduled_signals_.erase(scheduled_signals_.begin());
    }
  }

  // Called only after every host has responded, so that no rank waits for peers that will never start.
  void start_ranks() {
    ranks_started_ = true;
    for (const std::string& argument : settings_.command) send_all({MessageKind::argument, 0, 0, argument});
    for (const auto& [name, value] : variables_)
      send_all({MessageKind::variable, 0, 0, fmt::format("{}={}", name, value)});
    for (int site = 0; const Variables& variables : connect_sites(settings_)) {
      for (const auto& [name, value] : variables)
        send_all({MessageKind::variable, site, 1, fmt::format("{}={}", name, value)});
      ++site;
    }
    for (Agent& agent : agents_) {
      for (const auto& [name, value] : settings_.sites > 0 ? Variables() : host_variables(plan_, agent.host))
        agent.process.in.put(
            encode_message({MessageKind::variable, 0, 0, fmt::format("{}={}", name, value)}));
      agent.process.in.put(encode_message(
          {MessageKind::start, agent.host.first_rank, agent.host.slots, settings_.working_directory}));
    }
  }

  // Returns the agent's standard error as a one-line suffix for an error message.
  static std::string stderr_suffix(const Agent& agent) {
    std::string text = agent.stderr_buffer.substr(0, agent.stderr_buffer.find_last_not_of("\r\n") + 1);
    std::erase(text, '\r');
    std::replace(text.begin(), text.end(), '\n', ' ');
    return text.empty() ? "" : "; stderr: " + text;
  }

  // Records a failure. A dying rank makes its peers fail at once, and their exits may be reported first,
  // especially if its own report is queued behind output. Among near-simultaneous failures, the root cause is
  // therefore a rank killed by a signal if there is one, and otherwise the first reported.
  void record_failure(const Failure& failure, bool may_precede_first = false) {
    if (stop_signal_ != 0) return;  // exits are expected after a stop request
    const double now = monotonic_seconds();
    const bool simultaneous = may_precede_first || now < failed_at_ + simultaneous_s;
    if (!root_cause_) {
      failed_at_ = now;
      scheduled_signals_.emplace(now + settings_.grace_s, SIGTERM);
      scheduled_signals_.emplace(now + 2 * settings_.grace_s, SIGKILL);
      send_heartbeat(1);  // each agent's echo follows all of its earlier events
    }
    if (!root_cause_ || (simultaneous && !root_cause_reported_ && failure.killed && !root_cause_->killed))
      root_cause_ = failure;
    if (failure.permanent) scheduled_signals_.emplace(now, SIGKILL);
  }

  // Prints the root cause once. Must run before the launcher signals the other ranks.
  void report_root_cause() {
    if (!root_cause_ || std::exchange(root_cause_reported_, true)) return;
    const std::size_t remaining = root_cause_->permanent ? 0 : running_.size();
    const std::string subject = fmt::format("other {}{}", process_kind(), remaining == 1 ? " has" : "s have");
    const std::string others = fmt::format("; {} {} {} s to exit", remaining, subject, settings_.grace_s);
    output_.log(root_cause_->description + (remaining == 0 ? "" : others));
  }

  // The agents echo `number`.
  void send_heartbeat(int number) {
    next_heartbeat_at_ = monotonic_seconds() + std::min(5.0, settings_.heartbeat_timeout_s / 6);
    send_all({MessageKind::heartbeat, number,
              static_cast<int>(1000 * std::min(settings_.heartbeat_timeout_s, 1e6))});
  }
  void signal_all(int number) {
    if (number == SIGKILL) give_up_at_ = std::min(give_up_at_, monotonic_seconds() + unkillable_s);
    send_all({MessageKind::signal, 0, number});
  }
  void send_all(const Message& message) {
    for (Agent& agent : agents_) {
      agent.process.in.put(encode_message(message));
      agent.process.in.flush();
    }
  }

  [[nodiscard]] bool healthy() const { return !root_cause_ && stop_requests_ == 0; }
  [[nodiscard]] bool all(bool Agent::*flag) const {
    return std::all_of(agents_.begin(), agents_.end(), [&](const Agent& agent) { return agent.*flag; });
  }
  [[nodiscard]] std::string name_of(const Agent& agent, int rank) const {
    return fmt::format("{} {} (host {}, pid {})", process_kind(), rank, agent.host.name, running_.at(rank));
  }
  [[nodiscard]] const char* process_kind() const { return settings_.sites > 0 ? "site" : "rank"; }

  static constexpr double simultaneous_s = 0.3;
  static constexpr double unkillable_s = 10;  // wait after SIGKILL before abandoning a process

  const Settings& settings_;
  const Plan& plan_;
  Output& output_;
  const Stream& signals_;
  const Descendants descendants_;
  Variables variables_;  // shared by all ranks
  std::vector<Agent> agents_;
  std::map<int, int> running_;  // rank -> process ID
  std::map<int, int> starts_;   // rank -> number of starts
  const double start_time_s_ = monotonic_seconds();
  std::size_t done_ = 0;  // ranks that exited successfully
  bool ranks_started_ = false, root_cause_reported_ = false;
  int stop_requests_ = 0, stop_signal_ = 0;
  std::optional<Failure> root_cause_;
  std::multimap<double, int> scheduled_signals_;  // time -> signal to send to all ranks
  double start_deadline_ = monotonic_seconds() + settings_.start_timeout_s;
  double failed_at_ = 0, next_heartbeat_at_ = 0, give_up_at_ = never;
};

}  // namespace

int launch(const Settings& settings, const Plan& plan) {
  const Stream signals = catch_signals({SIGINT, SIGTERM, SIGHUP, SIGUSR1, SIGUSR2, SIGTSTP});
  Output output(settings, plan, signals);
  const auto names_site = [](const std::string& word) {
    return word.find(site_placeholder) != std::string::npos;
  };
  if (settings.sites > 1 && std::ranges::none_of(settings.command, names_site))
    output.log("the sites share one directory; to give each its own files, use paths such as run-{site}");
  for (int restart = 0;; ++restart) {
    Attempt attempt(settings, plan, output, signals);
    const int code = attempt.run(restart);
    if (!attempt.is_restartable() || restart == settings.max_restarts) return code;
    output.log(fmt::format("restarting all ranks (restart {} of {})", restart + 1, settings.max_restarts));
  }
}

}  // namespace tacit::launch
