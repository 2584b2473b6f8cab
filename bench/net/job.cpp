#include "bench/net/job.h"

#include <fcntl.h>
#include <poll.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <chrono>
#include <csignal>
#include <cstring>
#include <filesystem>
#include <fstream>

#include "base/error.h"
#include "bench/paired.h"

namespace tacit::bench {
namespace {

using Clock = std::chrono::steady_clock;

constexpr auto deadline = std::chrono::seconds(120);
constexpr int poll_interval_ms = 200;
constexpr int grace_ms = 3000;
constexpr std::streamoff log_tail_bytes = 2000;  // bytes

[[noreturn]] void exec_child(const std::vector<std::string>& command, const std::string& log) {
  prctl(PR_SET_PDEATHSIG, SIGTERM);
  const int file = open(log.c_str(), O_WRONLY | O_CREAT | O_TRUNC, 0600);
  const int null_input = open("/dev/null", O_RDONLY);
  dup2(null_input, STDIN_FILENO);
  dup2(file, STDOUT_FILENO);
  dup2(file, STDERR_FILENO);
  std::vector<char*> arguments;
  for (const std::string& word : command) arguments.push_back(const_cast<char*>(word.c_str()));
  arguments.push_back(nullptr);
  execvp(arguments[0], arguments.data());
  _exit(127);
}

int open_pipe(const std::string& path) {
  if (mkfifo(path.c_str(), 0600) != 0) fail("bench: cannot create pipe {}: {}", path, std::strerror(errno));
  // O_RDWR keeps open() from blocking and read() from seeing EOF when the other end closes.
  return open(path.c_str(), O_RDWR | O_CLOEXEC);
}

// Sums the threads' nanosecond counters, which are more precise than the ticks in /proc/PID/stat.
double cpu_s(const std::filesystem::path& process) {
  double nanoseconds = 0;
  std::error_code ignored;
  for (const auto& thread : std::filesystem::directory_iterator(process / "task", ignored)) {
    double one = 0;
    if (std::ifstream(thread.path() / "schedstat") >> one) nanoseconds += one;
  }
  return nanoseconds * 1e-9;
}

double children_cpu_s(const std::filesystem::path& process) {
  double sum = 0;
  std::error_code ignored;
  for (const auto& thread : std::filesystem::directory_iterator(process / "task", ignored)) {
    std::ifstream children(thread.path() / "children");
    for (std::string child; children >> child;) {
      const auto path = std::filesystem::path("/proc") / child;
      sum += cpu_s(path) + children_cpu_s(path);
    }
  }
  return sum;
}

}  // namespace

Subprocess::Subprocess(const std::vector<std::string>& command, const std::string& log) : log_(log) {
  process_ = fork();
  if (process_ < 0) fail("bench: cannot start {}: {}", command.front(), std::strerror(errno));
  if (process_ == 0) exec_child(command, log);
}

Subprocess::~Subprocess() {
  if (process_ < 0) return;
  kill(process_, SIGTERM);
  for (int waited = 0; waited < grace_ms; waited += 10) {
    if (waitpid(process_, nullptr, WNOHANG) != 0) return;
    usleep(10000);
  }
  kill(process_, SIGKILL);
  waitpid(process_, nullptr, 0);
}

bool Subprocess::has_exited() {
  if (process_ > 0 && waitpid(process_, nullptr, WNOHANG) == process_) process_ = -1;
  return process_ < 0;
}

int Subprocess::wait() {
  int status = 0;
  while (waitpid(process_, &status, 0) < 0 && errno == EINTR) {
  }
  process_ = -1;
  return WIFEXITED(status) ? WEXITSTATUS(status) : -1;
}

std::string Subprocess::log_tail() const {
  std::ifstream file(log_, std::ios::ate);
  const std::streamoff size = file.tellg();
  if (size <= 0) return "(no output)";
  file.seekg(std::max<std::streamoff>(0, size - log_tail_bytes));
  return {std::istreambuf_iterator<char>(file), {}};
}

RankPipes::RankPipes(std::string name, int count)
    : name_(std::move(name)), pipes_(static_cast<std::size_t>(count)) {
  std::signal(SIGPIPE, SIG_IGN);
  for (std::size_t rank = 0; rank < pipes_.size(); ++rank) {
    pipes_[rank].to = open_pipe(directory() + "/to-" + std::to_string(rank));
    pipes_[rank].from = open_pipe(directory() + "/from-" + std::to_string(rank));
  }
}

RankPipes::~RankPipes() {
  for (const Pipes& pipes : pipes_) {
    close(pipes.to);
    close(pipes.from);
  }
}

void RankPipes::wait_ready(Subprocess& process) {
  process_ = &process;
  for (int rank = 0; rank < static_cast<int>(pipes_.size()); ++rank) (void)read_reply(rank);
}

std::vector<nlohmann::json> RankPipes::request(const std::string& command) {
  const std::string line = command + '\n';
  for (const Pipes& pipes : pipes_) {
    if (write(pipes.to, line.data(), line.size()) < 0) fail("bench: {}: {}", name_, std::strerror(errno));
  }
  std::vector<nlohmann::json> replies;
  for (int rank = 0; rank < static_cast<int>(pipes_.size()); ++rank) replies.push_back(read_reply(rank));
  return replies;
}

nlohmann::json RankPipes::read_reply(int rank) {
  Pipes& pipes = pipes_[static_cast<std::size_t>(rank)];
  const auto begin = Clock::now();
  std::size_t end = std::string::npos;
  while ((end = pipes.unread.find('\n')) == std::string::npos) {
    pollfd ready{pipes.from, POLLIN, 0};
    if (poll(&ready, 1, poll_interval_ms) > 0) {
      char text[4096];
      const ssize_t got = read(pipes.from, text, sizeof text);
      if (got > 0) pipes.unread.append(text, static_cast<std::size_t>(got));
    } else if (process_->has_exited()) {
      fail("bench: {} exited before rank {} replied:\n{}", name_, rank, process_->log_tail());
    } else if (Clock::now() - begin > deadline) {
      fail("bench: rank {} of {} did not reply within {} s:\n{}", rank, name_, deadline.count(),
           process_->log_tail());
    }
  }
  const auto document = nlohmann::json::parse(pipes.unread.substr(0, end));
  pipes.unread.erase(0, end + 1);
  if (document.contains("error")) fail("bench: {}: {}", name_, document["error"].get<std::string>());
  return document;
}

double RankPipes::seconds(const std::string& operation, std::size_t bytes, long rounds, long batches) {
  const auto replies = request(fmt::format("run {} {} {} {}", operation, bytes, rounds, batches));
  std::vector<double> slowest(static_cast<std::size_t>(batches), 0);
  for (const auto& one : replies) {
    for (std::size_t k = 0; k < slowest.size(); ++k) {
      slowest[k] = std::max(slowest[k], one.at("seconds").at(k).get<double>());
    }
  }
  return median(slowest) / static_cast<double>(rounds);
}

double RankPipes::max_error(const std::string& operation, std::size_t bytes) {
  double worst = 0;
  for (const auto& one : request(fmt::format("check {} {}", operation, bytes))) {
    worst = std::max(worst, one.at("max_error").get<double>());
  }
  return worst;
}

Timing with_child_cpu(const std::function<double()>& measure) {
  const double before_s = children_cpu_s("/proc/self");
  const double seconds = measure();
  return {seconds, children_cpu_s("/proc/self") - before_s};
}

}  // namespace tacit::bench
