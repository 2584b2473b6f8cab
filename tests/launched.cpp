#include "launched.h"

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
#include "places.h"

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
std::pair<int, int> make_ends(Launched::Output output) {
  int ends[2] = {-1, -1};
  if (output == Launched::Output::terminal) {
    ends[0] = posix_openpt(O_RDWR | O_NOCTTY | O_CLOEXEC);
    grantpt(ends[0]);
    unlockpt(ends[0]);
    ends[1] = open(ptsname(ends[0]), O_RDWR | O_NOCTTY | O_CLOEXEC);
  } else if (output != Launched::Output::files) {
    if (pipe2(ends, O_CLOEXEC) != 0) return {-1, -1};
    if (output == Launched::Output::closed_pipe) close(std::exchange(ends[0], -1));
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

Launched::Launched(const std::vector<std::string>& flags, const std::string& script,
                   const Environment& environment, Output output) {
  std::vector<std::string> words = {test::tacit_program(), "launch"};
  words.insert(words.end(), flags.begin(), flags.end());
  words.insert(words.end(), {"--", "sh", "-c", script});
  std::tie(far_end_, near_end_) = make_ends(output);
  pid_ = fork();
  if (pid_ == 0) become(words, environment, output);
  if (near_end_ >= 0) close(near_end_);
}

void Launched::become(const std::vector<std::string>& words, const Environment& environment, Output output) {
  setsid();
  test::restore_default_signals();
  redirect(folder_.path() / ".out", STDOUT_FILENO);
  redirect(folder_.path() / ".err", STDERR_FILENO);
  if (output == Output::terminal) {
    ioctl(near_end_, TIOCSCTTY, 0);
    dup2(near_end_, STDIN_FILENO);
  } else if (output != Output::files) {
    dup2(near_end_, STDOUT_FILENO);
  }
  for (const auto& [name, value] : environment) setenv(name.c_str(), value.c_str(), 1);
  std::vector<char*> pointers;
  for (const std::string& word : words) pointers.push_back(const_cast<char*>(word.c_str()));
  pointers.push_back(nullptr);
  if (chdir(folder_.path().c_str()) == 0) execv(pointers[0], pointers.data());
  _exit(127);
}

Launched::~Launched() {
  if (pid_ > 0) {
    kill(pid_, SIGCONT);
    kill(pid_, SIGTERM);
    if (code() == -1) kill(pid_, SIGKILL);
  }
  if (far_end_ >= 0) close(far_end_);
}

int Launched::code() {
  int status = 0;
  const auto ended = [&] { return waitpid(pid_, &status, WNOHANG) == pid_; };
  if (pid_ < 0 || !becomes_true(ended, 60)) return -1;
  pid_ = -1;
  return WIFEXITED(status) ? WEXITSTATUS(status) : 128 + WTERMSIG(status);
}

void Launched::signal(int number) const {
  kill(pid_, number);
}

std::string Launched::out() const {
  return ScratchFolder::read(folder_.path() / ".out");
}

std::string Launched::err() const {
  return ScratchFolder::read(folder_.path() / ".err");
}

std::vector<std::string> Launched::said(const std::string& part) const {
  std::istringstream lines(out());
  std::vector<std::string> found;
  for (std::string line; std::getline(lines, line);) {
    const std::size_t at = line.find(part);
    if (at != std::string::npos) found.push_back(line.substr(at + part.size()));
  }
  return found;
}

std::vector<pid_t> Launched::pids(std::size_t count) const {
  becomes_true([&] { return said("pid ").size() >= count; });
  std::vector<pid_t> result;
  for (const std::string& text : said("pid ")) result.push_back(std::stoi(text));
  return result;
}

bool Launched::has_written(const std::string& part) const {
  return becomes_true([&] { return (out() + err()).find(part) != std::string::npos; });
}

void Launched::type(char letter) const {
  [[maybe_unused]] const ssize_t count = write(far_end_, &letter, 1);
}

std::string Launched::read_all() const {
  std::string text;
  char bytes[4096];
  for (ssize_t count = 0; (count = read(far_end_, bytes, sizeof bytes)) > 0;)
    text.append(bytes, static_cast<std::size_t>(count));
  return text;
}

}  // namespace tacit
