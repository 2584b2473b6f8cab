#include "launcher_process.h"

#include <fcntl.h>
#include <sys/ioctl.h>
#include <sys/wait.h>
#include <unistd.h>

#include <chrono>
#include <csignal>
#include <cstdlib>
#include <fstream>
#include <sstream>
#include <thread>
#include <tuple>
#include <utility>

#include "default_signals.h"
#include "paths.h"

namespace tacit {
namespace {

bool becomes_true(const std::function<bool()>& condition, double seconds) {
  const auto end = std::chrono::steady_clock::now() + std::chrono::duration<double>(seconds);
  while (!condition()) {
    if (std::chrono::steady_clock::now() > end) return false;
    std::this_thread::sleep_for(std::chrono::milliseconds(10));
  }
  return true;
}

void redirect(const std::filesystem::path& to, int descriptor) {
  const int file = open(to.c_str(), O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0600);
  dup2(file, descriptor);
}

// Returns the test's end and the launcher's end.
std::pair<int, int> make_ends(LauncherProcess::Output output) {
  int ends[2] = {-1, -1};
  if (output == LauncherProcess::Output::terminal) {
    ends[0] = posix_openpt(O_RDWR | O_NOCTTY | O_CLOEXEC);
    grantpt(ends[0]);
    unlockpt(ends[0]);
    ends[1] = open(ptsname(ends[0]), O_RDWR | O_NOCTTY | O_CLOEXEC);
  } else if (output != LauncherProcess::Output::files) {
    if (pipe2(ends, O_CLOEXEC) != 0) return {-1, -1};
    if (output == LauncherProcess::Output::closed_pipe) close(std::exchange(ends[0], -1));
  }
  return {ends[0], ends[1]};
}

}  // namespace

char state_of(pid_t pid) {
  std::ifstream file("/proc/" + std::to_string(pid) + "/stat");
  std::string text;
  std::getline(file, text, '\0');  // empty if the process has just exited
  const std::size_t name_end = text.rfind(')');
  return name_end == std::string::npos ? '\0' : text.at(name_end + 2);
}

bool alive(pid_t pid) {
  const char state = state_of(pid);
  return state != '\0' && state != 'Z' && state != 'X';
}

bool becomes_true(const std::function<bool()>& condition) {
  return becomes_true(condition, 30);
}

LauncherProcess::LauncherProcess(const std::vector<std::string>& flags, const std::string& script,
                                 const Environment& environment, Output output) {
  std::vector<std::string> command = {test::tacit_program(), "launch"};
  command.insert(command.end(), flags.begin(), flags.end());
  command.insert(command.end(), {"--", "sh", "-c", script});
  std::tie(test_end_, launcher_end_) = make_ends(output);
  pid_ = fork();
  if (pid_ == 0) exec_launcher(command, environment, output);
  if (launcher_end_ >= 0) close(launcher_end_);
}

void LauncherProcess::exec_launcher(const std::vector<std::string>& command, const Environment& environment,
                                    Output output) {
  setsid();
  test::restore_default_signals();
  redirect(directory_.path() / ".out", STDOUT_FILENO);
  redirect(directory_.path() / ".err", STDERR_FILENO);
  if (output == Output::terminal) {
    ioctl(launcher_end_, TIOCSCTTY, 0);
    dup2(launcher_end_, STDIN_FILENO);
  } else if (output != Output::files) {
    dup2(launcher_end_, STDOUT_FILENO);
  }
  for (const auto& [name, value] : environment) setenv(name.c_str(), value.c_str(), 1);
  std::vector<char*> pointers;
  for (const std::string& word : command) pointers.push_back(const_cast<char*>(word.c_str()));
  pointers.push_back(nullptr);
  if (chdir(directory_.path().c_str()) == 0) execv(pointers[0], pointers.data());
  _exit(127);
}

LauncherProcess::~LauncherProcess() {
  if (pid_ > 0) {
    kill(pid_, SIGCONT);
    kill(pid_, SIGTERM);
    if (code() == -1) kill(pid_, SIGKILL);
  }
  if (test_end_ >= 0) close(test_end_);
}

int LauncherProcess::code() {
  int status = 0;
  const auto ended = [&] { return waitpid(pid_, &status, WNOHANG) == pid_; };
  if (pid_ < 0 || !becomes_true(ended, 60)) return -1;
  pid_ = -1;
  return WIFEXITED(status) ? WEXITSTATUS(status) : 128 + WTERMSIG(status);
}

void LauncherProcess::signal(int number) const {
  kill(pid_, number);
}

std::string LauncherProcess::out() const {
  return TempDirectory::read(directory_.path() / ".out");
}

std::string LauncherProcess::err() const {
  return TempDirectory::read(directory_.path() / ".err");
}

std::vector<std::string> LauncherProcess::lines_after(const std::string& part) const {
  std::istringstream lines(out());
  std::vector<std::string> found;
  for (std::string line; std::getline(lines, line);) {
    const std::size_t at = line.find(part);
    if (at != std::string::npos) found.push_back(line.substr(at + part.size()));
  }
  return found;
}

std::vector<pid_t> LauncherProcess::pids(std::size_t count) const {
  becomes_true([&] { return lines_after("pid ").size() >= count; });
  std::vector<pid_t> result;
  for (const std::string& text : lines_after("pid ")) result.push_back(std::stoi(text));
  return result;
}

bool LauncherProcess::has_written(const std::string& part) const {
  return becomes_true([&] { return (out() + err()).find(part) != std::string::npos; });
}

void LauncherProcess::type(char key) const {
  [[maybe_unused]] const ssize_t count = write(test_end_, &key, 1);
}

std::string LauncherProcess::read_all() const {
  std::string text;
  char bytes[4096];
  for (ssize_t count = 0; (count = read(test_end_, bytes, sizeof bytes)) > 0;)
    text.append(bytes, static_cast<std::size_t>(count));
  return text;
}

}  // namespace tacit
