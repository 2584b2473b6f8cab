#include "launch/agent.h"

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
#include "launch/launch.h"
#include "launch/process.h"

namespace tacit::launch {
namespace {

// Kind, rank, value and text length, in host byte order. tacit supports only little-endian machines.
using Head = std::array<int, 4>;

constexpr std::size_t longest = 1U << 20;  // for a message or the greeting
constexpr std::string_view mark = "\ntacit-agent ";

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
  void work() {
    to_launcher_.put(fmt::format("{}{}\n", mark, TACIT_VERSION));
    while (!started_ && from_launcher_.open()) turn();
    while (std::any_of(ranks_.begin(), ranks_.end(), [](const Rank& rank) { return rank.runs; })) turn();
    // Give orphaned descendants a moment to exit.
    kill_at_ = std::min(kill_at_, seconds_now() + patience_s);
    while (reap() && seconds_now() < kill_at_) turn();
    descendants_.end(0);
    for (Rank& rank : ranks_) pass_all(rank);
    ranks_.clear();
    to_launcher_.put(packed({Kind::gone}));
    while (!to_launcher_.empty()) turn();
  }

 private:
  static constexpr double patience_s = 2;

  struct Rank {
    int number;
    Child process;
    bool runs = true;
    int respawns = 0;
    double began_s = seconds_now();
  };

  // Waits for events and handles them.
  void turn() {
    std::vector<const Stream*> from = {&signals_, &from_launcher_};
    const bool listening = !to_launcher_.full();
    for (const Rank& rank : ranks_) {
      if (listening) from.insert(from.end(), {&rank.process.out, &rank.process.err});
    }
    wait_for(from, {&to_launcher_}, kill_at_ == never ? std::min(1.0, silence_s_ / 6) : 0.05);
    // A signal terminates this host's ranks. Their exit statuses are still reported to the launcher.
    const bool told_to_end = next_signal(signals_) != 0;
    for (Rank& rank : ranks_) {
      if (listening) pass(rank);
    }
    reap();
    const std::string bytes = from_launcher_.read();
    if (!bytes.empty()) heard_at_ = seconds_now();
    heard_ += bytes;
    take_messages(heard_, [this](const Message& message) { obey(message); });
    if (!paused_ && seconds_now() - heard_at_ > silence_s_) from_launcher_.close();
    if (!from_launcher_.open()) to_launcher_.close();
    if ((told_to_end || !from_launcher_.open()) && kill_at_ == never) {
      kill_at_ = seconds_now() + patience_s;
      signal(SIGTERM);
    }
    if (seconds_now() >= kill_at_) signal(SIGKILL);
  }

  void obey(const Message& message) {
    const std::string text(message.text);
    switch (message.kind) {
      case Kind::variable:
        variables_[text.substr(0, text.find('='))] = text.substr(text.find('=') + 1);
        return;
      case Kind::word: return words_.push_back(text);
      case Kind::start: return start(message.rank, message.value, text);
      case Kind::beat: silence_s_ = message.value / 1000.0; return to_launcher_.put(packed(message));
      case Kind::signal:
        // Suspend the heartbeat timeout while the launcher is stopped.
        if (message.value == SIGSTOP || message.value == SIGCONT) paused_ = message.value == SIGSTOP;
        if (message.value == SIGKILL) kill_at_ = seconds_now();
        return signal(message.value);
      default: return;
    }
  }

  void start(int first, int count, const std::string& folder) {
    const auto refuse = [this](int code, const std::string& why) {
      to_launcher_.put(packed({Kind::refused, 0, code, why}));
    };
    started_ = true;
    if (chdir(folder.c_str()) != 0)
      return refuse(2, fmt::format("cannot change to directory {}: {}; pass --workdir a directory that exists on all hosts",
                                   folder, std::strerror(errno)));
    const std::string command = words_.front();
    // Resolve `tacit` to this executable, which has the launcher's version and need not be in PATH.
    if (command == "tacit") words_.front() = std::filesystem::read_symlink("/proc/self/exe");
    // By default PyTorch starts one thread per core in every process, which would oversubscribe the host.
    const char* const given = std::getenv("OMP_NUM_THREADS");
    if (count > 1 && (given == nullptr || *given == '\0')) {
      const int cores = static_cast<int>(std::thread::hardware_concurrency());
      variables_.try_emplace("OMP_NUM_THREADS", std::to_string(std::max(1, cores / count)));
    }
    for (int i = 0; i < count; ++i) {
      Child process = start(first + i, i);
      if (process.error == ENOENT) return refuse(127, fmt::format("command '{}' not found", command));
      if (process.error != 0)
        return refuse(126, fmt::format("cannot run '{}': {}", command, std::strerror(process.error)));
      ranks_.push_back({first + i, std::move(process)});
    }
  }

  Child start(int rank, int place) {
    variables_["RANK"] = std::to_string(rank);
    variables_["LOCAL_RANK"] = std::to_string(place);
    Child process = launch::start(words_, environment_of(environ, variables_), Role::rank);
    if (process.error == 0) to_launcher_.put(packed({Kind::started, rank, process.pid}));
    return process;
  }

  // Restarts a failed rank so that it rejoins the job, up to TACIT_RESPAWNS times.
  void respawn(Rank& rank, int status) {
    const auto most = variables_.find("TACIT_RESPAWNS");
    ending_ = ending_ || status == 0;  // a clean exit means that the job is finishing
    const bool has_left = WIFEXITED(status) && WEXITSTATUS(status) == 128 + SIGTERM;
    const bool fails = would_fail_again(status, rank.respawns == 0, seconds_now() - rank.began_s);
    if (ending_ || has_left || fails || most == variables_.end() || rank.respawns >= std::stoi(most->second))
      return;
    variables_["TACIT_JOINS"] = "1";
    rank.process = start(rank.number, static_cast<int>(&rank - ranks_.data()));
    rank.runs = rank.process.error == 0;
    rank.began_s = seconds_now();
    ++rank.respawns;
  }

  // Signals the process group of every running rank.
  void signal(int number) {
    ending_ = ending_ || number == SIGTERM || number == SIGINT || number == SIGKILL || number == SIGHUP;
    for (const Rank& rank : ranks_) {
      if (!rank.runs) continue;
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
        if (rank.process.pid != pid || !std::exchange(rank.runs, false)) continue;
        pass_all(rank);  // so that its final output precedes the exit message
        to_launcher_.put(packed({Kind::ended, rank.number, status}));
        respawn(rank, status);
      }
    }
    return pid == 0;
  }

  // Forwards the rank's pending output. Returns false if there was none.
  bool pass(Rank& rank) {
    const std::string out = rank.process.out.read(), err = rank.process.err.read();
    if (!out.empty()) to_launcher_.put(packed({Kind::out, rank.number, 0, out}));
    if (!err.empty()) to_launcher_.put(packed({Kind::err, rank.number, 0, err}));
    return !(out.empty() && err.empty());
  }

  // Bounded, because the rank's orphaned children may keep writing to the pipe.
  void pass_all(Rank& rank) {
    for (int i = 0; i < 32 && pass(rank); ++i) continue;
  }

  Stream from_launcher_{fcntl(STDIN_FILENO, F_DUPFD_CLOEXEC, 3)}, to_launcher_ = Stream::over(STDOUT_FILENO);
  Stream signals_ = catch_signals({SIGTERM, SIGINT, SIGHUP});
  Descendants descendants_;
  std::string heard_;  // incomplete message from the launcher
  std::vector<std::string> words_;
  Variables variables_;
  std::vector<Rank> ranks_;
  bool started_ = false, paused_ = false, ending_ = false;
  double silence_s_ = 60, heard_at_ = seconds_now(), kill_at_ = never;
};

}  // namespace

std::string packed(const Message& message) {
  const Head head = {static_cast<int>(message.kind), message.rank, message.value,
                     static_cast<int>(message.text.size())};
  std::string bytes(sizeof head, '\0');
  std::memcpy(bytes.data(), head.data(), sizeof head);
  return bytes.append(message.text);
}

void take_messages(std::string& bytes, const std::function<void(const Message&)>& take) {
  std::string_view rest = bytes;
  for (Head head{}; rest.size() >= sizeof head;) {
    std::memcpy(head.data(), rest.data(), sizeof head);
    const auto [kind, rank, value, size] = head;
    const std::size_t end = sizeof head + static_cast<std::size_t>(size);
    if (kind < 1 || kind > static_cast<int>(Kind::gone) || end > longest)
      fail("launch: received a malformed message from a host");
    if (rest.size() < end) break;
    take({static_cast<Kind>(kind), rank, value, rest.substr(sizeof head, end - sizeof head)});
    rest.remove_prefix(end);
  }
  bytes.erase(0, bytes.size() - rest.size());
}

bool take_greeting(std::string& bytes, const std::string& host) {
  const std::size_t found = bytes.find(mark), end = bytes.find('\n', found + 1);
  if (bytes.size() > longest) fail("launch: the response from host {} is not from a tacit agent", host);
  if (found == std::string::npos || end == std::string::npos) return false;
  const std::string version = bytes.substr(found + mark.size(), end - found - mark.size());
  if (version != TACIT_VERSION)
    fail("launch: host {} has tacit {}, but this machine has {}; install the same version on all hosts", host, version,
         TACIT_VERSION);
  bytes.erase(0, end + 1);
  return true;
}

bool would_fail_again(int status, bool is_first, double age_s) {
  constexpr double soon_s = 10;
  return WIFEXITED(status) && WEXITSTATUS(status) != 128 + SIGTERM && is_first && age_s < soon_s;
}

void work_as_agent() {
  Agent().work();
}

}  // namespace tacit::launch
