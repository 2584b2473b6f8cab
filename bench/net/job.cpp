#include "bench/net/job.h"

#include <fcntl.h>
#include <poll.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cmath>
#include <csignal>
#include <cstdlib>
#include <cstring>
#include <filesystem>
#include <thread>

#include "base/error.h"
#include "base/system.h"

namespace tacit::bench {
namespace {

constexpr int reply_timeout_s = 120;
constexpr int poll_interval_ms = 200;
constexpr int grace_ms = 3000;
constexpr std::size_t log_tail_bytes = 2000;

[[noreturn]] void exec_child(const std::string& command, const std::string& directory) {
  prctl(PR_SET_PDEATHSIG, SIGTERM);
  const std::string script =
      "PYTHON=${TACIT_PYTHON:-/usr/bin/python3}; exec </dev/null >>\"$DIR/log\" 2>&1; exec " + command;
  execlp("env", "env", ("DIR=" + directory).c_str(), "SOURCE=" TACIT_SOURCE_DIR,
         "PROGRAMS=" TACIT_BENCH_FOLDER, "sh", "-c", script.c_str(), nullptr);
  _exit(127);
}

int open_pipe(const std::string& path) {
  if (mkfifo(path.c_str(), 0600) != 0) fail("bench: cannot create pipe {}: {}", path, std::strerror(errno));
  // O_RDWR keeps open() from blocking and read() from seeing EOF when the other end closes.
  return open(path.c_str(), O_RDWR | O_CLOEXEC);
}

// Returns the number of rounds that take about `total_s`.
long rounds_of(double once_s, double total_s) {
  return std::max(1L, std::lround(total_s / std::max(once_s, 1e-9)));
}

bool oversubscribed(int size) {
  return size > static_cast<int>(std::thread::hardware_concurrency());
}

}  // namespace

std::string size_text(std::size_t bytes) {
  if (bytes >= mib) return fmt::format("{} MiB", bytes / mib);
  return bytes >= kib ? fmt::format("{} KiB", bytes / kib) : fmt::format("{} B", bytes);
}

TempDirectory::TempDirectory() : path_(std::filesystem::temp_directory_path() / "tacit-bench-XXXXXX") {
  if (mkdtemp(path_.data()) == nullptr) {
    fail("bench: cannot create directory {}: {}; set TMPDIR", path_, std::strerror(errno));
  }
}

TempDirectory::~TempDirectory() {
  std::error_code ignored;
  std::filesystem::remove_all(path_, ignored);
}

Subprocess::Subprocess(const std::string& command, const std::string& directory)
    : pid_(fork()), log_(directory + "/log") {
  if (pid_ < 0) fail("bench: cannot start {}: {}", command, std::strerror(errno));
  if (pid_ == 0) exec_child(command, directory);
}

Subprocess::~Subprocess() {
  if (pid_ < 0) return;
  kill(pid_, SIGTERM);
  for (int waited = 0; waited < grace_ms; waited += 10) {
    if (waitpid(pid_, nullptr, WNOHANG) != 0) return;
    usleep(10000);
  }
  kill(pid_, SIGKILL);
  waitpid(pid_, nullptr, 0);
}

bool Subprocess::has_exited() {
  if (pid_ > 0 && waitpid(pid_, nullptr, WNOHANG) == pid_) pid_ = -1;
  return pid_ < 0;
}

bool Subprocess::wait() {
  int status = 0;
  while (waitpid(pid_, &status, 0) < 0 && errno == EINTR) {
  }
  pid_ = -1;
  return status == 0;
}

std::string Subprocess::log_tail() const {
  const std::string log = try_read_file(log_).value_or("");
  return log.empty() ? "(no output)" : log.substr(log.size() - std::min(log.size(), log_tail_bytes));
}

Job::Job(std::string name, int size) : name_(std::move(name)) {
  std::signal(SIGPIPE, SIG_IGN);
  for (int rank = 0; rank < size; ++rank) {
    pipes_.push_back({open_pipe(fmt::format("{}/to-{}", directory(), rank)),
                      open_pipe(fmt::format("{}/from-{}", directory(), rank))});
  }
}

Job::Job(std::string name, int size, const std::vector<std::string>& commands) : Job(std::move(name), size) {
  for (const std::string& command : commands) processes_.emplace_back(command, directory());
  attach(*this);
}

Job::~Job() {
  processes_.clear();
  for (const Pipes& pipes : pipes_) {
    close(pipes.to);
    close(pipes.from);
  }
}

void Job::attach(Job& launcher) {
  launcher_ = &launcher.processes_.front();
  for (int rank = 0; rank < size(); ++rank) read_reply(rank);
}

std::vector<nlohmann::json> Job::request(const std::string& command) {
  const std::string line = command + '\n';
  for (const Pipes& pipes : pipes_) {
    if (write(pipes.to, line.data(), line.size()) < 0) fail("bench: {}: {}", name_, std::strerror(errno));
  }
  std::vector<nlohmann::json> replies;
  for (int rank = 0; rank < size(); ++rank) replies.push_back(read_reply(rank));
  return replies;
}

// A rank sends one line per command, so nothing follows the newline.
nlohmann::json Job::read_reply(int rank) {
  const double deadline = monotonic_seconds() + reply_timeout_s;
  pollfd ready{pipes_[static_cast<std::size_t>(rank)].from, POLLIN, 0};
  std::string line;
  while (!line.ends_with('\n')) {
    if (poll(&ready, 1, poll_interval_ms) > 0) {
      char text[4096];
      const ssize_t got = read(ready.fd, text, sizeof text);
      if (got > 0) line.append(text, static_cast<std::size_t>(got));
    } else if (launcher_->has_exited()) {
      fail("bench: {} exited before rank {} replied:\n{}", name_, rank, launcher_->log_tail());
    } else if (monotonic_seconds() > deadline) {
      fail("bench: rank {} of {} did not reply within {} s:\n{}", rank, name_, reply_timeout_s,
           launcher_->log_tail());
    }
  }
  const auto reply = nlohmann::json::parse(line);
  if (reply.contains("error")) fail("bench: {}: {}", name_, reply["error"].get<std::string>());
  return reply;
}

double Job::seconds(const std::string& operation, std::size_t bytes, long rounds, long batches) {
  const auto replies = request(fmt::format("run {} {} {} {}", operation, bytes, rounds, batches));
  std::vector<double> slowest(static_cast<std::size_t>(batches), 0);
  for (const auto& reply : replies) {
    for (std::size_t k = 0; k < slowest.size(); ++k) {
      slowest[k] = std::max(slowest[k], reply.at("seconds").at(k).get<double>());
    }
  }
  return median(slowest) / static_cast<double>(rounds);
}

double Job::estimate_seconds(const std::string& operation, std::size_t bytes) {
  constexpr double budget_s = 0.02;
  const double once_s = seconds(operation, bytes, 1, 2);
  if (once_s > budget_s) return once_s;
  return seconds(operation, bytes, std::min(rounds_of(once_s, budget_s), 1000L), 3);
}

JobSide::JobSide(Job& job, std::string operation, std::size_t bytes, const MeasureOptions& options)
    : job_(job), operation_(std::move(operation)), bytes_(bytes) {
  constexpr double tolerance = 1e-5;
  constexpr long max_batches = 5;
  for (const auto& reply : job.request(fmt::format("check {} {}", operation_, bytes))) {
    const double error = reply.at("max_error");
    if (!(error < tolerance))
      fail("bench: {} of {} bytes has a relative error of {:.2g}", operation_, bytes, error);
  }
  const double once_s = job.estimate_seconds(operation_, bytes);
  const double total_s = options.quick ? 0.02 : 0.25;
  batches_ = std::clamp(std::lround(total_s / once_s), 1L, max_batches);
  rounds_ = rounds_of(once_s, total_s / static_cast<double>(batches_));
}

double JobSide::operator()() const {
  // Warm up: TCP resets its congestion window after an idle period, which does not occur in training.
  if (rounds_ * batches_ == 1) job_.seconds(operation_, bytes_, 1);
  return job_.seconds(operation_, bytes_, rounds_, batches_);
}

std::string mpirun(int size) {
  return fmt::format("env OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1 mpirun -np {} {}", size,
                     oversubscribed(size) ? "--oversubscribe --bind-to none --mca mpi_yield_when_idle 1"
                                          : "--bind-to core --map-by core");
}

Job start_torch(int size, const std::string& model) {
  std::vector<std::string> commands;
  for (int rank = 0; rank < size; ++rank) {
    commands.push_back(fmt::format(R"({} env OMP_NUM_THREADS=1 GLOO_SOCKET_IFNAME=lo "$PYTHON" )"
                                   R"("$SOURCE/bench/net/torch_rank.py" "$DIR" {} {} {})",
                                   oversubscribed(size) ? "" : fmt::format("taskset -c {}", rank), rank, size,
                                   model));
  }
  return {model.empty() ? "Gloo" : "DDP", size, commands};
}

Job start_baseline(const std::string& script, const std::string& arguments) {
  return {script,
          1,
          {fmt::format(R"("$PYTHON" "$SOURCE/bench/baselines/{}" {} <"$DIR/to-0" >"$DIR/from-0")", script,
                       arguments)}};
}

}  // namespace tacit::bench
