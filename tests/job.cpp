#include "job.h"

#include <arpa/inet.h>
#include <fcntl.h>
#include <fmt/core.h>
#include <gtest/gtest.h>
#include <netinet/in.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <csignal>
#include <thread>

namespace tacit {
namespace {

double seconds_now() {
  return std::chrono::duration<double>(std::chrono::steady_clock::now().time_since_epoch()).count();
}

void sleep_briefly() {
  std::this_thread::sleep_for(std::chrono::milliseconds(5));
}

}  // namespace

int free_port() {
  const int listener = socket(AF_INET, SOCK_STREAM, 0);
  sockaddr_in address{};
  address.sin_family = AF_INET;
  address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
  socklen_t size = sizeof address;
  bind(listener, reinterpret_cast<sockaddr*>(&address), size);
  getsockname(listener, reinterpret_cast<sockaddr*>(&address), &size);
  close(listener);
  return ntohs(address.sin_port);
}

Job::Job(const std::vector<std::string>& command, int processes, const Variables& extra_variables)
    : extra_variables_(extra_variables), port_(free_port()), members_(static_cast<std::size_t>(processes)) {
  for (Member& member : members_) member.command = command;
}

Job::~Job() {
  for (const Member& member : members_) {
    if (member.pid == 0 || member.exited) continue;
    kill(member.pid, SIGKILL);
    waitpid(member.pid, nullptr, 0);
  }
}

void Job::set_command(int rank, const std::vector<std::string>& command_line) {
  members_[static_cast<std::size_t>(rank)].command = command_line;
}

std::string Job::file(int rank, const char* kind) const {
  return (directory_.path() / fmt::format("{}.{}", rank, kind)).string();
}

void Job::start() {
  for (int rank = 0; rank < static_cast<int>(members_.size()); ++rank) {
    const pid_t child = fork();
    if (child == 0) exec_rank(rank);
    members_[static_cast<std::size_t>(rank)].pid = child;
  }
}

void Job::exec_rank(int rank) const {
  const auto set = [](const std::string& name, const std::string& value) {
    setenv(name.c_str(), value.c_str(), 1);
  };
  const std::string number = std::to_string(rank), size = std::to_string(members_.size());
  set("RANK", number);
  set("WORLD_SIZE", size);
  set("LOCAL_RANK", number);
  set("LOCAL_WORLD_SIZE", size);
  set("MASTER_ADDR", "127.0.0.1");
  set("MASTER_PORT", std::to_string(port_));
  for (const auto& [name, value] : extra_variables_) set(name, value);
  dup2(open(file(rank, "out").c_str(), O_WRONLY | O_CREAT | O_TRUNC, 0600), STDOUT_FILENO);
  dup2(open(file(rank, "err").c_str(), O_WRONLY | O_CREAT | O_TRUNC, 0600), STDERR_FILENO);
  std::vector<char*> command_line;
  for (const std::string& word : members_[static_cast<std::size_t>(rank)].command) {
    command_line.push_back(const_cast<char*>(word.c_str()));
  }
  command_line.push_back(nullptr);
  if (chdir(directory_.path().c_str()) == 0) execvp(command_line[0], command_line.data());
  _exit(127);
}

std::string Job::out(int rank) const {
  return TempDirectory::read(file(rank, "out"));
}

std::string Job::err(int rank) const {
  return TempDirectory::read(file(rank, "err"));
}

void Job::wait_for_metrics() const {
  for (const double end = seconds_now() + 60; seconds_now() < end; sleep_briefly()) {
    if (has_logged_metrics(directory_.path())) return;
  }
  FAIL() << "no metrics were logged; output of rank 0:\n" << out(0) << err(0);
}

void Job::signal(int rank, int number) {
  Member& member = members_[static_cast<std::size_t>(rank)];
  signaled_s_ = seconds_now();
  member.stopped = number == SIGSTOP;
  kill(member.pid, number);
}

std::vector<ProcessResult> Job::finish(double seconds) {
  const double end = seconds_now() + seconds;
  const auto is_running = [](const Member& member) { return !member.exited && !member.stopped; };
  while (std::any_of(members_.begin(), members_.end(), is_running) && seconds_now() < end) {
    for (Member& member : members_) {
      if (!is_running(member) || waitpid(member.pid, &member.status, WNOHANG) == 0) continue;
      member.exited = true;
      member.exit_delay_s = seconds_now() - signaled_s_;
    }
    sleep_briefly();
  }
  std::vector<ProcessResult> all;
  for (int rank = 0; rank < static_cast<int>(members_.size()); ++rank) {
    const Member& member = members_[static_cast<std::size_t>(rank)];
    const int status = member.status;
    const int code = WIFEXITED(status) ? WEXITSTATUS(status) : 128 + WTERMSIG(status);
    all.push_back({member.exited ? code : -1, out(rank), err(rank)});
  }
  return all;
}

}  // namespace tacit
