#include "program.h"

#include <fcntl.h>
#include <sys/wait.h>

#include <chrono>
#include <csignal>
#include <thread>

#include "default_signals.h"
#include "paths.h"

namespace tacit {
namespace {

void redirect(const std::filesystem::path& to, int descriptor) {
  const int file = open(to.c_str(), O_WRONLY | O_CREAT | O_TRUNC, 0600);
  dup2(file, descriptor);
  close(file);
}

[[noreturn]] void exec_in(const std::vector<std::string>& args, const std::filesystem::path& directory) {
  test::restore_default_signals();
  redirect(directory / ".out", STDOUT_FILENO);
  redirect(directory / ".err", STDERR_FILENO);
  std::vector<char*> pointers;
  for (const std::string& word : args) pointers.push_back(const_cast<char*>(word.c_str()));
  pointers.push_back(nullptr);
  if (chdir(directory.c_str()) == 0) execv(pointers[0], pointers.data());
  _exit(127);
}

}  // namespace

bool has_logged_metrics(const std::filesystem::path& directory) {
  for (const auto& entry : std::filesystem::recursive_directory_iterator(directory)) {
    if (entry.path().filename() != "run.jsonl.partial") continue;
    if (TempDirectory::read(entry.path()).find("\"metrics\"") != std::string::npos) return true;
  }
  return false;
}

ProcessResult Program::operator()(const std::vector<std::string>& args, int signal) const {
  std::vector<std::string> all = {test::tacit_program()};
  all.insert(all.end(), args.begin(), args.end());
  const pid_t child = fork();
  if (child == 0) exec_in(all, directory_.path());
  int status = 0;
  if (signal != 0) {
    while (waitpid(child, &status, WNOHANG) == 0 && !has_logged_metrics(directory_.path())) {
      std::this_thread::sleep_for(std::chrono::milliseconds(5));
    }
    kill(child, signal);
  }
  waitpid(child, &status, 0);
  ProcessResult result;
  result.code = WIFEXITED(status) ? WEXITSTATUS(status) : 128 + WTERMSIG(status);
  result.out = TempDirectory::read(directory_.path() / ".out");
  result.err = TempDirectory::read(directory_.path() / ".err");
  return result;
}

}  // namespace tacit
