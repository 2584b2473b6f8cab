#include "tcp_ranks.h"

#include <sys/wait.h>
#include <unistd.h>

#include <chrono>
#include <csignal>
#include <thread>

#include "base/error.h"

namespace tacit::tcp::test {
namespace {

class ScriptedProgram final : public NodeProgram {
 public:
  ScriptedProgram(Engine& engine, Step step) : engine_(engine), step_(std::move(step)) {}
  bool advance() override { return step_(engine_, at_++); }

 private:
  Engine& engine_;
  Step step_;
  long at_ = 0;
};

}  // namespace

Ranks::Ranks(int size, Configure configure) : size_(size), configure_(std::move(configure)) {}

JobSettings Ranks::settings(int rank) const {
  JobSettings settings;
  settings.identity.rank = settings.identity.local_rank = rank;
  settings.identity.size = settings.identity.local_size = size_;
  settings.rendezvous = (directory_.path() / "rendezvous").string();
  settings.any_port = true;
  settings.start_timeout_s = settings.timeout_s = 30;
  settings.environment = environment_with({});
  if (configure_) configure_(rank, settings);
  return settings;
}

std::string Ranks::run_one(int rank, const Body& body) const {
  try {
    const auto backend = make_backend(settings(rank));
    body(*backend);
  } catch (const std::exception& error) {
    return error.what();
  }
  return "";
}

std::vector<std::string> Ranks::run(const Body& body) const {
  std::vector<std::string> errors(static_cast<std::size_t>(size_));
  std::vector<std::jthread> threads;
  for (int rank = 0; rank < size_; ++rank) {
    threads.emplace_back([&, rank] { errors[static_cast<std::size_t>(rank)] = run_one(rank, body); });
  }
  threads.clear();
  return errors;
}

ForkedRanks::ForkedRanks(const Ranks& ranks, const Ranks::Body& body) : ranks_(ranks) {
  for (int rank = 0; rank < ranks.size(); ++rank) {
    const int pid = fork();
    if (pid == 0) {
      const std::string error = ranks.run_one(rank, body);
      ranks.directory().write(fmt::format("error-{}", rank), error);
      _exit(error.empty() ? 0 : 1);
    }
    pids_.push_back(pid);
  }
}

ForkedRanks::~ForkedRanks() {
  for (const int pid : pids_) {
    if (pid == 0) continue;
    kill(pid, SIGKILL);
    waitpid(pid, nullptr, 0);
  }
}

void ForkedRanks::signal(int rank, int number) const {
  kill(pid(rank), number);
}

void ForkedRanks::await_mark(int rank) const {
  const auto path = ranks_.directory().path() / fmt::format("mark-{}", rank);
  for (double waited_s = 0; !std::filesystem::exists(path); waited_s += 0.005) {
    if (waited_s > 120) {
      fail("rank {} has not reached its mark; its error is '{}'", rank,
           TempDirectory::read(ranks_.directory().path() / fmt::format("error-{}", rank)));
    }
    std::this_thread::sleep_for(std::chrono::milliseconds(5));
  }
}

std::string ForkedRanks::wait_for_exit(int rank, double seconds) {
  int& pid = pids_[static_cast<std::size_t>(rank)];
  for (double waited_s = 0; waited_s < seconds; waited_s += 0.01) {
    if (waitpid(pid, nullptr, WNOHANG) == pid) {
      pid = 0;
      return TempDirectory::read(ranks_.directory().path() / fmt::format("error-{}", rank));
    }
    std::this_thread::sleep_for(std::chrono::milliseconds(10));
  }
  return "still running";
}

void mark(const Ranks& ranks, int rank) {
  ranks.directory().write(fmt::format("mark-{}", rank), "");
}

Environment environment_with(std::vector<std::pair<std::string, std::string>> variables) {
  return [variables = std::move(variables)](const std::string& name) -> std::optional<std::string> {
    for (const auto& [key, value] : variables) {
      if (key == name) return value;
    }
    return std::nullopt;
  };
}

NodeFactory steps(Step step) {
  return [step = std::move(step)](Engine& engine) -> std::unique_ptr<NodeProgram> {
    return std::make_unique<ScriptedProgram>(engine, step);
  };
}

NodeFactory averaging(long count) {
  return steps([count](Engine& engine, long step) {
    std::vector<double> scalars = {static_cast<double>(engine.rank() + step)};
    Request request = engine.all_reduce({Channel::schedule, step, {}, scalars, {0, 1, engine.size()}});
    request.finish();
    const double n = engine.size();
    if (scalars[0] != n * (n - 1) / 2 + n * static_cast<double>(step)) fail("wrong sum at step {}", step);
    return step + 1 < count;
  });
}

}  // namespace tacit::tcp::test
