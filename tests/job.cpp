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

void nap() {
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

Job::Job(const std::vector<std::string>& command, int processes, const Variables& more)
    : more_(more), port_(free_port()), members_(static_cast<std::size_t>(processes)) {
  for (Member& member : members_) member.command = command;
}

Job::~Job() {
  for (const Member& member : members_) {
    if (member.pid == 0 || member.ended) continue;
    kill(member.pid, SIGKILL);
    waitpid(member.pid, nullptr, 0);
  }
}

void Job::let(int rank, const std::vector<std::string>& words) {
  members_[static_cast<std::size_t>(rank)].command = words;
}

std::string Job::file(int rank, const char* kind) const {
  return (folder_.path() / fmt::format("{}.{}", rank, kind)).string();
}

void Job::start() {
  for (int rank = 0; rank < static_cast<int>(members_.size()); ++rank) {
    const pid_t child = fork();
    if (child == 0) become(rank);
    members_[static_cast<std::size_t>(rank)].pid = child;
  }
}

void Job::become(int rank) const {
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
  for (const auto& [name, value] : more_) set(name, value);
  dup2(open(file(rank, "out").c_str(), O_WRONLY | O_CREAT | O_TRUNC, 0600), STDOUT_FILENO);
  dup2(open(file(rank, "err").c_str(), O_WRONLY | O_CREAT | O_TRUNC, 0600), STDERR_FILENO);
  std::vector<char*> words;
  for (const std::string& word : members_[static_cast<std::size_t>(rank)].command) {
    words.push_back(const_cast<char*>(word.c_str()));
  }
  words.push_back(nullptr);
  if (chdir(folder_.path().c_str()) == 0) execvp(words[0], words.data());
  _exit(127);
}

std::string Job::out(int rank) const {
  return ScratchFolder::read(file(rank, "out"));
}

std::string Job::err(int rank) const {
  return ScratchFolder::read(file(rank, "err"));
}

void Job::await_samples() const {
  for (const double end = seconds_now() + 60; seconds_now() < end; nap()) {
    if (has_begun(folder_.path())) return;
  }
  FAIL() << "no metrics were logged; output of rank 0:\n" << out(0) << err(0);
}

void Job::signal(int rank, int number) {
  Member& member = members_[static_cast<std::size_t>(rank)];
  signalled_s_ = seconds_now();
  member.stopped = number == SIGSTOP;
  kill(member.pid, number);
}

std::vector<Ran> Job::finish(double seconds) {
  const double end = seconds_now() + seconds;
  const auto runs = [](const Member& member) { return !member.ended && !member.stopped; };
  while (std::any_of(members_.begin(), members_.end(), runs) && seconds_now() < end) {
    for (Member& member : members_) {
      if (!runs(member) || waitpid(member.pid, &member.status, WNOHANG) == 0) continue;
      member.ended = true;
      member.lasted_s = seconds_now() - signalled_s_;
    }
    nap();
  }
  std::vector<Ran> all;
  for (int rank = 0; rank < static_cast<int>(members_.size()); ++rank) {
    const Member& member = members_[static_cast<std::size_t>(rank)];
    const int status = member.status;
    const int code = WIFEXITED(status) ? WEXITSTATUS(status) : 128 + WTERMSIG(status);
    all.push_back({member.ended ? code : -1, out(rank), err(rank)});
  }
  return all;
}

}  // namespace tacit
