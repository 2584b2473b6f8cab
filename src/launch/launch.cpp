#include "launch/launch.h"

#include <netinet/in.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <csignal>
#include <cstring>

#include "base/error.h"
#include "base/system.h"
#include "launch/agent.h"
#include "launch/output.h"
#include "launch/process.h"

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
  const bool by_hand = settings.machines > 1;
  const int port = settings.master_port ? *settings.master_port : by_hand ? 29500 : free_port();
  Variables variables = settings.variables;
  variables["MASTER_ADDR"] = settings.master_address;
  variables["MASTER_PORT"] = std::to_string(port);
  variables["TACIT_LAUNCH"] = "1";
  variables["TACIT_RESTART"] = std::to_string(restart);
  if (by_hand) return variables;
  variables["TACIT_JOB"] = random_hex(8);
  // A secret that the user provides, as a variable or a file, takes precedence.
  std::string& secret = variables["TACIT_SECRET"];
  if (secret.empty() && !variables.contains("TACIT_SECRET_FILE")) secret = random_hex(32);
  return variables;
}

// One run of the job, from start to exit. Each restart is a new attempt.
class Attempt {
 public:
  Attempt(const Settings& settings, const Plan& plan, Output& output, const Stream& signals)
      : settings_(settings), plan_(plan), output_(output), signals_(signals) {}

  // Leaves no process running. Agents terminate their remaining ranks when their input closes.
  ~Attempt() {
    const double patience_s = ordered_ && !all(&Agent::gone) ? 6 : 0;
    agents_.clear();
    descendants_.end(patience_s);
  }

  // Returns the exit code. Throws Error if the job cannot be started.
  int play(int restart) {
    variables_ = shared_variables(settings_, restart);
    for (const Host& host : plan_.hosts) call(host);
    // A stop request before all hosts have responded exits immediately.
    while (!all(&Agent::gone) && seconds_now() < leave_at_ && (ordered_ || stops_ == 0)) {
      turn();
      keep_time();
    }
    judge();
    if (stop_signal_ != 0) return 128 + stop_signal_;
    return culprit_ ? culprit_->code : 0;
  }

  // Returns whether a restart might succeed.
  [[nodiscard]] bool may_repeat() const { return stop_signal_ == 0 && culprit_ && !culprit_->hopeless; }

 private:
  // A host's agent, or the ssh process that connects to it.
  struct Agent {
    Host host;
    Child process;
    Lines errors;                     // prefixed with the host name
    std::string said{}, heard{};      // unprocessed standard error and message bytes
    double heard_at = seconds_now();  // also reset while reading is paused
    int started = 0;                  // ranks started so far
    bool greeted = false;
    bool told = false;  // has reported every event that preceded the first failure
    bool gone = false;  // has no processes left, or is unreachable
  };
  struct Failure {
    int code;  // the launcher's exit code
    std::string what;
    bool killed = false;    // by a signal that the launcher did not send
    bool hopeless = false;  // a restart would not help
  };

  void call(const Host& host) {
    const std::vector<std::string> words = agent_words(host, settings_);
    Child process = start(words, environment_of(environ, {}), Role::agent);
    if (process.error != 0)
      fail("launch: cannot start '{}' to reach host {}: {}", words.front(), host.name,
           std::strerror(process.error));
    agents_.push_back({host, std::move(process), Lines(fmt::format("tacit launch: host {}: ", host.name))});
    if (settings_.verbose)
      output_.say(fmt::format("ranks {} to {} on host {}{}", host.first_rank,
                              host.first_rank + host.slots - 1, host.name,
                              host.local ? "" : ", via " + words.front()));
  }

  // Waits for events and handles them.
  void turn() {
    const bool listening = !output_.full();
    std::vector<const Stream*> from = {&signals_};
    std::vector<Stream*> to = {&output_.out, &output_.err};
    for (Agent& agent : agents_) {
      to.push_back(&agent.process.in);
      if (listening) from.insert(from.end(), {&agent.process.out, &agent.process.err});
    }
    wait_for(from, to, calm() ? std::min(1.0, settings_.lost_s / 6) : 0.05);
    while (const int number = next_signal(signals_)) on_signal(number);
    for (Agent& agent : agents_) {
      if (listening) hear(agent);
      if (!listening) agent.heard_at = seconds_now();
      int status = 0;
      if (waitpid(agent.process.pid, &status, WNOHANG) > 0) on_closed(agent, status);
    }
  }

  // Reads and handles the agent's output. Returns false if there was none.
  bool hear(Agent& agent) {
    const std::string bytes = agent.process.out.read(), errors = agent.process.err.read();
    if (!bytes.empty()) agent.heard_at = seconds_now();
    agent.heard += bytes;
    agent.said += errors;
    // Hold back standard error until the greeting: it may be needed to explain a failed connection.
    agent.greeted = agent.greeted || take_greeting(agent.heard, agent.host.name);
    if (agent.greeted) {
      output_.err.put(agent.errors.put(std::exchange(agent.said, {})));
      take_messages(agent.heard, [&](const Message& message) { obey(agent, message); });
    }
    return !(bytes.empty() && errors.empty());
  }

  void obey(Agent& agent, const Message& message) {
    if (agent.gone) return;
    switch (message.kind) {
      case Kind::out:
      case Kind::err: return output_.pass(message);
      case Kind::started:
        ++agent.started;
        ++starts_[message.rank];
        running_[message.rank] = message.value;
        if (settings_.verbose) output_.say(name_of(agent, message.rank) + " started");
        return;
      case Kind::ended: return on_ended(agent, message.rank, message.value);
      case Kind::refused: {
        const std::string what = fmt::format("host {}: {}", agent.host.name, message.text);
        if (message.value == 2) fail("launch: {}", what);
        return blame({message.value, what, false, true});
      }
      case Kind::beat: agent.told = agent.told || message.rank != 0; return;
      case Kind::gone: agent.told = agent.gone = true; return;
      default: return;
    }
  }

  void on_ended(const Agent& agent, int rank, int status) {
    const std::string what = fmt::format("{} {}", name_of(agent, rank), describe(status));
    running_.erase(rank);
    output_.end(rank);
    if (settings_.verbose) output_.say(what);
    if (status == 0) {
      if (++done_ == 1) send_all({Kind::variable, 0, 0, "TACIT_RESPAWNS=0"});  // the job is finishing
    } else if (spares() && !would_fail_again(status, starts_.at(rank) == 1, seconds_now() - began_s_)) {
      output_.say(fmt::format("{}; continuing with {}", what, running_.size() + done_));
    } else {
      blame({exit_code(status), what, WIFSIGNALED(status)}, !agent.told);
    }
  }

  // Returns whether the remaining ranks, including those of other launchers, meet min_ranks.
  [[nodiscard]] bool spares() const {
    int elsewhere = plan_.size;
    for (const Host& host : plan_.hosts) elsewhere -= host.slots;
    return settings_.least > 0 && calm() &&
           static_cast<int>(running_.size() + done_) + elsewhere >= settings_.least;
  }

  void on_closed(Agent& agent, int status) {
    // Read only what is available: another process, such as an ssh control master, may keep the pipes open.
    while (hear(agent)) continue;
    output_.err.put(agent.errors.end());
    if (agent.gone) return;
    const std::string& name = agent.host.name;
    if (!agent.greeted && stops_ == 0)
      fail("launch: host {}: {}{}", name, unreachable(agent.host, settings_, exit_code(status)),
           what_it_said(agent));
    const std::string& by = agent.host.local ? "the local agent" : settings_.ssh.front();
    lose(agent, fmt::format("the connection to host {} was lost ({} {})", name, by, describe(status)));
  }

  void lose(Agent& agent, const std::string& what) {
    agent.told = agent.gone = true;
    agent.process.in.close();  // an agent that is still alive then terminates its ranks
    for (int i = 0; i < agent.host.slots; ++i) {
      running_.erase(agent.host.first_rank + i);
      output_.end(agent.host.first_rank + i);
    }
    if (spares()) return output_.say(fmt::format("{}; continuing with {}", what, running_.size() + done_));
    if (stops_ == 0) blame({255, what, true});  // ssh's exit code for a lost connection
  }

  void on_signal(int number) {
    if (number == SIGTSTP) return pause();
    if (number == SIGUSR1 || number == SIGUSR2) return signal_all(number);
    if (!culprit_ && stop_signal_ == 0) stop_signal_ = number;
    due_.emplace(seconds_now() + (++stops_ == 1 ? settings_.stop_s : 0), SIGKILL);
    if (!ordered_ || stops_ > 1) return;
    signal_all(number);
    output_.say(fmt::format("asked all ranks to stop ({}); signal again to kill them", strsignal(number)));
  }

  // Ctrl-Z reaches only the launcher. Stops the ranks as well, and excludes the pause from all timeouts.
  void pause() {
    const double since = seconds_now();
    signal_all(SIGSTOP);
    kill(getpid(), SIGSTOP);
    signal_all(SIGCONT);
    start_by_ += seconds_now() - since;
    for (Agent& agent : agents_) agent.heard_at = seconds_now();
  }

  void keep_time() {
    const double now = seconds_now(), lost_s = settings_.lost_s;
    if (!ordered_ && calm() && all(&Agent::greeted)) order();
    for (Agent& agent : agents_) {
      const bool missing = ordered_ ? agent.started < agent.host.slots : !agent.greeted;
      if (missing && now > start_by_ && calm())
        fail("launch: host {} has not started its processes within {} s (--start-timeout){}", agent.host.name,
             settings_.start_s, what_it_said(agent));
      if (ordered_ && !agent.gone && now - agent.heard_at > lost_s)
        lose(agent, fmt::format("no heartbeat from host {} for {} s", agent.host.name, lost_s));
    }
    if (const int error = output_.out.error(); error != 0 && calm())
      blame({error == EPIPE ? 128 + SIGPIPE : 1,
             fmt::format("cannot write to standard output: {}", std::strerror(error)), true, true});
    if (now > beat_at_) beat(0);
    if (now > failed_at_ + together_s && all(&Agent::told)) judge();
    while (!due_.empty() && due_.begin()->first <= now) {
      judge();
      signal_all(due_.begin()->second);
      due_.erase(due_.begin());
    }
  }

  // Called only after every host has responded, so that no rank waits for peers that will never start.
  void order() {
    ordered_ = true;
    for (const std::string& word : settings_.command) send_all({Kind::word, 0, 0, word});
    for (const auto& [name, value] : variables_)
      send_all({Kind::variable, 0, 0, fmt::format("{}={}", name, value)});
    for (Agent& agent : agents_) {
      for (const auto& [name, value] : variables_of(plan_, agent.host))
        agent.process.in.put(packed({Kind::variable, 0, 0, fmt::format("{}={}", name, value)}));
      agent.process.in.put(packed({Kind::start, agent.host.first_rank, agent.host.slots, settings_.folder}));
    }
  }

  // Returns the agent's standard error as a one-line suffix for an error message.
  static std::string what_it_said(const Agent& agent) {
    std::string text = agent.said.substr(0, agent.said.find_last_not_of("\r\n") + 1);
    std::erase(text, '\r');
    std::replace(text.begin(), text.end(), '\n', ' ');
    return text.empty() ? "" : "; stderr: " + text;
  }

  // Records a failure. A dying rank makes its peers fail at once, and their exits may be reported first,
  // especially if its own report is queued behind output. Among near-simultaneous failures, the root cause is
  // therefore a rank killed by a signal if there is one, and otherwise the first reported.
  void blame(const Failure& failure, bool perhaps_before_the_first = false) {
    if (stop_signal_ != 0) return;  // exits are expected after a stop request
    const double now = seconds_now();
    const bool together = perhaps_before_the_first || now < failed_at_ + together_s;
    if (!culprit_) {
      failed_at_ = now;
      due_.emplace(now + settings_.grace_s, SIGTERM);
      due_.emplace(now + 2 * settings_.grace_s, SIGKILL);
      beat(1);  // each agent's echo follows all of its earlier events
    }
    if (!culprit_ || (together && !judged_ && failure.killed && !culprit_->killed)) culprit_ = failure;
    if (failure.hopeless) due_.emplace(now, SIGKILL);
  }

  // Prints the root cause once. Must run before the launcher signals the other ranks.
  void judge() {
    if (!culprit_ || std::exchange(judged_, true)) return;
    const std::size_t left = culprit_->hopeless ? 0 : running_.size();
    const char* const who = left == 1 ? "other rank has" : "other ranks have";
    const std::string others = fmt::format("; {} {} {} s to exit", left, who, settings_.grace_s);
    output_.say(culprit_->what + (left == 0 ? "" : others));
  }

  // The agents echo `number`.
  void beat(int number) {
    beat_at_ = seconds_now() + std::min(5.0, settings_.lost_s / 6);
    send_all({Kind::beat, number, static_cast<int>(1000 * std::min(settings_.lost_s, 1e6))});
  }
  void signal_all(int number) {
    if (number == SIGKILL) leave_at_ = std::min(leave_at_, seconds_now() + unkillable_s);
    send_all({Kind::signal, 0, number});
  }
  void send_all(const Message& message) {
    for (Agent& agent : agents_) {
      agent.process.in.put(packed(message));
      agent.process.in.flush();
    }
  }

  [[nodiscard]] bool calm() const { return !culprit_ && stops_ == 0; }
  [[nodiscard]] bool all(bool Agent::*holds) const {
    return std::all_of(agents_.begin(), agents_.end(), [&](const Agent& agent) { return agent.*holds; });
  }
  [[nodiscard]] std::string name_of(const Agent& agent, int rank) const {
    return fmt::format("rank {} (host {}, pid {})", rank, agent.host.name, running_.at(rank));
  }

  static constexpr double together_s = 0.3;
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
  const double began_s_ = seconds_now();
  std::size_t done_ = 0;  // ranks that exited successfully
  bool ordered_ = false, judged_ = false;
  int stops_ = 0, stop_signal_ = 0;
  std::optional<Failure> culprit_;
  std::multimap<double, int> due_;  // time -> signal to send to all ranks
  double start_by_ = seconds_now() + settings_.start_s;
  double failed_at_ = 0, beat_at_ = 0, leave_at_ = never;
};

}  // namespace

int launch(const Settings& settings, const Plan& plan) {
  const Stream signals = catch_signals({SIGINT, SIGTERM, SIGHUP, SIGUSR1, SIGUSR2, SIGTSTP});
  Output output(settings, plan, signals);
  for (int restart = 0;; ++restart) {
    Attempt attempt(settings, plan, output, signals);
    const int code = attempt.play(restart);
    if (!attempt.may_repeat() || restart == settings.max_restarts) return code;
    output.say(fmt::format("restarting all ranks (restart {} of {})", restart + 1, settings.max_restarts));
  }
}

}  // namespace tacit::launch
