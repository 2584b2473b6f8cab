#include "launcher/agent.h"

#include <fcntl.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <csignal>
#include <cstring>
#include <filesystem>
#include <thread>

#include "base/error.h"
#include "base/system.h"
#include "launcher/launch.h"
#include "launcher/process.h"

namespace tacit::launch {
namespace {

// Kind, rank, value and text length, in host byte order. tacit supports only little-endian machines.
using Header = std::array<int, 4>;

constexpr std::size_t max_message_size = 1U << 20;  // for a message or the greeting
constexpr std::string_view greeting_prefix = "\ntacit-agent ";

class Agent {
 public:
  // The launcher is connected through duplicates of standard input and output. The originals are redirected
  // to /dev/null so that stray prints cannot corrupt the message stream.
  Agent() {
    fcntl(STDIN_FILENO, F_SETFL, O_NONBLOCK);
    const Stream null(open("/dev/null", O_RDWR | O_CLOEXEC));
    dup2(null.get(), STDIN_FILENO);
    dup2(null.get(), STDOUT_FILENO);
  }

  // Runs until all started processes have exited, on their own or because the launcher disconnected.
  void run() {
    to_launcher_.put(fmt::format("{}{}\n", greeting_prefix, TACIT_VERSION));
    while (!started_ && from_launcher_.open()) poll_events();
    while (std::any_of(ranks_.begin(), ranks_.end(), [](const Rank& rank) { return rank.running; }))
      poll_events();
    // Give orphaned descendants a moment to exit.
    kill_at_ = std::min(kill_at_, monotonic_seconds() + grace_s);
    while (reap() && monotonic_seconds() < kill_at_) poll_events();
    descendants_.terminate(0);
    for (Rank& rank : ranks_) drain_output(rank);
    ranks_.clear();
    to_launcher_.put(encode_message({MessageKind::finished}));
    while (!to_launcher_.empty()) poll_events();
  }

 private:
  static constexpr double grace_s = 2;

  struct Rank {
    int number;
    Child process;
    bool running = true;
    int respawns = 0;
    double start_time_s = monotonic_seconds();
  };

  // Waits for events and handles them.
  void poll_events() {
    std::vector<const Stream*> from = {&signals_, &from_launcher_};
    const bool listening = !to_launcher_.full();
    for (const Rank& rank : ranks_) {
      if (listening) from.insert(from.end(), {&rank.process.out, &rank.process.err});
    }
    wait_for(from, {&to_launcher_}, kill_at_ == never ? std::min(1.0, heartbeat_timeout_s_ / 6) : 0.05);
    // A signal terminates this host's ranks. Their exit statuses are still reported to the launcher.
    const bool stop_requested = next_signal(signals_) != 0;
    for (Rank& rank : ranks_) {
      if (listening) forward_output(rank);
    }
    reap();
    const std::string bytes = from_launcher_.read();
    if (!bytes.empty()) last_received_at_ = monotonic_seconds();
    received_ += bytes;
    consume_messages(received_, [this](const Message& message) { handle_message(message); });
    if (!paused_ && monotonic_seconds() - last_received_at_ > heartbeat_timeout_s_) from_launcher_.close();
    if (!from_launcher_.open()) to_launcher_.close();
    if ((stop_requested || !from_launcher_.open()) && kill_at_ == never) {
      kill_at_ = monotonic_seconds() + grace_s;
      signal(SIGTERM);
    }
    if (monotonic_seconds() >= kill_at_) signal(SIGKILL);
  }

  void handle_message(const Message& message) {
    const std::string text(message.text);
    switch (message.kind) {
      case MessageKind::variable: {
        Variables& variables = message.value == 1 ? site_variables_[message.rank] : variables_;
        variables[text.substr(0, text.find('='))] = text.substr(text.find('=') + 1);
        return;
      }
      case MessageKind::argument: return arguments_.push_back(text);
      case MessageKind::start: return start(message.rank, message.value, text);
      case MessageKind::heartbeat:
        heartbeat_timeout_s_ = message.value / 1000.0;
        return to_launcher_.put(encode_message(message));
      case MessageKind::signal:
        // Suspend the heartbeat timeout while the launcher is stopped.
        if (message.value == SIGSTOP || message.value == SIGCONT) paused_ = message.value == SIGSTOP;
        if (message.value == SIGKILL) kill_at_ = monotonic_seconds();
        return signal(message.value);
      default: return;
    }
  }

  void start(int first, int count, const std::string& directory) {
    const auto report_failure = [this](int code, const std::string& reason) {
      to_launcher_.put(encode_message({MessageKind::start_failed, 0, code, reason}));
    };
    started_ = true;
    if (chdir(directory.c_str()) != 0)
      return report_failure(
          2, fmt::format(
                 "cannot change to directory {}: {}; pass --workdir a directory that exists on all hosts",
                 directory, std::strerror(errno)));
    const std::string command = arguments_.front();
    // Resolve `tacit` to this executable, which has the launcher's version and need not be in PATH.
    if (command == "tacit") arguments_.front() = std::filesystem::read_symlink("/proc/self/exe");
    // By default PyTorch starts one thread per core in every process, which would oversubscribe the host.
    const char* const user_value = std::getenv("OMP_NUM_THREADS");
    if (count > 1 && (user_value == nullptr || *user_value == '\0')) {
      const int cores = static_cast<int>(std::thread::hardware_concurrency());
      variables_.try_emplace("OMP_NUM_THREADS", std::to_string(std::max(1, cores / count)));
    }
    for (int i = 0; i < count; ++i) {
      Child process = start(first + i, i);
      if (process.error == ENOENT) return report_failure(127, fmt::format("command '{}' not found", command));
      if (process.error != 0)
        return report_failure(126, fmt::format("cannot run '{}': {}", command, std::strerror(process.error)));
      ranks_.push_back({first + i, std::move(process)});
    }
  }

  Child start(int rank, int local_rank) {
    std::vector<std::string> arguments = arguments_;
    Variables variables = {{"RANK", std::to_string(rank)}, {"LOCAL_RANK", std::to_string(local_rank)}};
    if (site_variables_.contains(rank)) {
      variables = site_variables_[rank];
      for (std::string& word : arguments) {
        for (auto at = word.find(site_placeholder); at != std::string::npos; at = word.find(site_placeholder))
          word.replace(at, site_placeholder.size(), std::to_string(rank));
      }
    }
    variables.insert(variables_.begin(), variables_.end());
    Child process = launch::spawn(arguments, build_environment(environ, variables), Role::rank);
    if (process.error == 0) to_launcher_.put(encode_message({MessageKind::started, rank, process.pid}));
    return process;
  }

  // Restarts a failed rank so that it rejoins the job, up to TACIT_RESPAWNS times.
  void respawn(Rank& rank, int status) {
    const auto max_respawns = variables_.find("TACIT_RESPAWNS");
    finishing_ = finishing_ || status == 0;  // a clean exit means that the job is finishing
    const bool has_left = WIFEXITED(status) && WEXITSTATUS(status) == 128 + SIGTERM;
    const bool fails = would_fail_again(status, rank.respawns == 0, monotonic_seconds() - rank.start_time_s);
    if (finishing_ || has_left || fails || max_respawns == variables_.end() ||
        rank.respawns >= std::stoi(max_respawns->second))
      return;
    variables_["TACIT_JOINS"] = "1";
    rank.process = start(rank.number, static_cast<int>(&rank - ranks_.data()));
    rank.running = rank.process.error == 0;
    rank.start_time_s = monotonic_seconds();
    ++rank.respawns;
  }

  // Signals the process group of every running rank.
  void signal(int number) {
    finishing_ = finishing_ || number == SIGTERM || number == SIGINT || number == SIGKILL || number == SIGHUP;
    for (const Rank& rank : ranks_) {
      if (!rank.running) continue;
      kill(-rank.process.pid, number);
      // A stopped process must continue in order to handle SIGTERM.
      if (number == SIGTERM) kill(-rank.process.pid, SIGCONT);
    }
  }

  // Reports exited ranks to the launcher. Returns false if no child process remains.
  bool reap() {
    int status = 0;
    pid_t pid = 0;
    while ((pid = waitpid(-1, &status, WNOHANG)) > 0) {
      for (Rank& rank : ranks_) {
        if (rank.process.pid != pid || !std::exchange(rank.running, false)) continue;
        drain_output(rank);  // so that its final output precedes the exit message
        to_launcher_.put(encode_message({MessageKind::exited, rank.number, status}));
        respawn(rank, status);
      }
    }
    return pid == 0;
  }

  // Forwards the rank's pending output. Returns false if there was none.
  bool forward_output(Rank& rank) {
    const std::string out = rank.process.out.read(), err = rank.process.err.read();
    if (!out.empty()) to_launcher_.put(encode_message({MessageKind::out, rank.number, 0, out}));
    if (!err.empty()) to_launcher_.put(encode_message({MessageKind::err, rank.number, 0, err}));
    return !(out.empty() && err.empty());
  }

  // Bounded, because the rank's orphaned children may keep writing to the pipe.
  void drain_output(Rank& rank) {
    for (int i = 0; i < 32 && forward_output(rank); ++i) continue;
  }

  Stream from_launcher_{fcntl(STDIN_FILENO, F_DUPFD_CLOEXEC, 3)},
      to_launcher_ = Stream::for_shared(STDOUT_FILENO);
  Stream signals_ = catch_signals({SIGTERM, SIGINT, SIGHUP});
  Descendants descendants_;
  std::string received_;  // incomplete message from the launcher
  std::vector<std::string> arguments_;
  Variables variables_;
  std::map<int, Variables> site_variables_;
  std::vector<Rank> ranks_;
  bool started_ = false, paused_ = false, finishing_ = false;
  double heartbeat_timeout_s_ = 60, last_received_at_ = monotonic_seconds(), kill_at_ = never;
};

}  // namespace

std::string encode_message(const Message& message) {
  const Header header = {static_cast<int>(message.kind), message.rank, message.value,
                         static_cast<int>(message.text.size())};
  std::string bytes(sizeof header, '\0');
  std::memcpy(bytes.data(), header.data(), sizeof header);
  return bytes.append(message.text);
}

void consume_messages(std::string& bytes, const std::function<void(const Message&)>& handle) {
  std::string_view rest = bytes;
  for (Header header{}; rest.size() >= sizeof header;) {
    std::memcpy(header.data(), rest.data(), sizeof header);
    const auto [kind, rank, value, size] = header;
    const std::size_t end = sizeof header + static_cast<std::size_t>(size);
    if (kind < 1 || kind > static_cast<int>(MessageKind::finished) || end > max_message_size)
      fail("launch: received a malformed message from a host");
    if (rest.size() < end) break;
    handle({static_cast<MessageKind>(kind), rank, value, rest.substr(sizeof header, end - sizeof header)});
    rest.remove_prefix(end);
  }
  bytes.erase(0, bytes.size() - rest.size());
}

bool consume_greeting(std::string& bytes, const std::string& host) {
  const std::size_t found = bytes.find(greeting_prefix), end = bytes.find('\n', found + 1);
  if (bytes.size() > max_message_size)
    fail("launch: the response from host {} is not from a tacit agent", host);
  if (found == std::string::npos || end == std::string::npos) return false;
  const std::string version =
      bytes.substr(found + greeting_prefix.size(), end - found - greeting_prefix.size());
  if (version != TACIT_VERSION)
    fail("launch: host {} has tacit {}, but this machine has {}; install the same version on all hosts", host,
         version, TACIT_VERSION);
  bytes.erase(0, end + 1);
  return true;
}

bool would_fail_again(int status, bool is_first, double age_s) {
  constexpr double soon_s = 10;
  return WIFEXITED(status) && WEXITSTATUS(status) != 128 + SIGTERM && is_first && age_s < soon_s;
}

void run_agent() {
  Agent().run();
}

}  // namespace tacit::launch
