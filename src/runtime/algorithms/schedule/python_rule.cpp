// Period rules in Python. A child process runs them, so they work in any program, with or without Python.
#include <spawn.h>
#include <sys/socket.h>
#include <unistd.h>

#include <array>
#include <cmath>
#include <cstring>
#include <map>
#include <nlohmann/json.hpp>

#include "algorithms/schedule/period_rule.h"
#include "base/mutex.h"
#include "base/system.h"

namespace tacit::schedule {
namespace {

constexpr const char* rule_server_source =
#include "rule_server.inc"
    ;

// The process of one Python file, which serves all nodes of this process. It exits when its socket closes.
// Thread-safe.
class RuleServer {
 public:
  explicit RuleServer(std::string name) : name_(std::move(name)) {
    constexpr int child_socket = 3;
    std::array<int, 2> ends{};
    if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, ends.data()) != 0)
      fail("{}: cannot create a socket: {}", name_, std::strerror(errno));
    std::array<std::string, 5> words = {python_interpreter(), "-uB", "-c", rule_server_source,
                                        std::filesystem::absolute(name_)};
    std::array<char*, words.size() + 1> command{};
    std::ranges::transform(words, command.begin(), [](std::string& word) { return word.data(); });
    posix_spawn_file_actions_t actions;
    posix_spawn_file_actions_init(&actions);
    posix_spawn_file_actions_adddup2(&actions, ends[1], child_socket);
    pid_t pid = 0;
    const int error = posix_spawnp(&pid, command[0], &actions, nullptr, command.data(), environ);
    posix_spawn_file_actions_destroy(&actions);
    close(ends[1]);
    socket_ = ends[0];
    if (error == 0) return;
    close(socket_);
    fail("{}: cannot run {}: {}; install it, or set TACIT_PYTHON", name_, words[0], std::strerror(error));
  }
  ~RuleServer() { close(socket_); }
  RuleServer(const RuleServer&) = delete;
  RuleServer& operator=(const RuleServer&) = delete;

  // Returns the answer. Throws RuntimeError if the rule has raised an exception.
  nlohmann::json call(const nlohmann::json& request) {
    const MutexLock lock(mutex_);
    const std::string line = request.dump() + '\n';
    for (std::string_view rest = line; !rest.empty();)
      rest.remove_prefix(transferred(send(socket_, rest.data(), rest.size(), MSG_NOSIGNAL)));
    std::string text;
    std::array<char, 4096> buffer{};
    while (!text.ends_with('\n'))
      text.append(buffer.data(), transferred(recv(socket_, buffer.data(), buffer.size(), 0)));
    nlohmann::json answer = nlohmann::json::parse(text);
    if (answer.contains("error")) fail("{}: {}", name_, answer["error"].get<std::string>());
    return answer;
  }

 private:
  [[nodiscard]] std::size_t transferred(ssize_t result) const {
    if (result < 0 && errno == EINTR) return 0;
    if (result <= 0) fail("{}: its Python process has exited", name_);
    return static_cast<std::size_t>(result);
  }

  const std::string name_;
  Mutex mutex_;
  int socket_ TACIT_GUARDED_BY(mutex_) = -1;
};

// Reuses the process unless the file has changed, since its imports may be slow.
std::shared_ptr<RuleServer> server_for(const std::string& name) {
  struct CachedServer {
    std::string source;
    pid_t owner = 0;  // a forked child must not share the socket
    std::shared_ptr<RuleServer> server;
  };
  static Mutex mutex;
  static std::map<std::filesystem::path, CachedServer> entries;
  const auto source = try_read_file(name);
  if (!source) fail("cannot read the period rule {}: {}", name, std::strerror(errno));
  const MutexLock lock(mutex);
  CachedServer& entry = entries[std::filesystem::absolute(name)];
  if (entry.source != *source || entry.owner != getpid())
    entry = {*source, getpid(), std::make_shared<RuleServer>(name)};
  return entry.server;
}

class PythonRule final : public PeriodRule {
 public:
  PythonRule(std::shared_ptr<RuleServer> server, nlohmann::json arguments, Needs needs)
      : server_(std::move(server)), arguments_(std::move(arguments)), needs_(needs) {}

  Needs needs() const override { return needs_; }
  long synchronous_steps() const override { return synchronous_steps_; }

  long start(const Run& run) override {
    const nlohmann::json answer =
        call("start", {{"steps", run.steps}, {"steps_per_epoch", run.steps_per_epoch}, {"nodes", run.nodes}});
    synchronous_steps_ = answer["synchronous_steps"];
    return std::lround(std::ceil(answer["period"].get<double>()));
  }

  Decision next(const Average& average) override {
    const nlohmann::json answer = call("next", {{"step", average.step},
                                                {"period", average.period},
                                                {"loss", average.loss},
                                                {"consensus_distance", average.consensus_distance},
                                                {"lr", average.lr},
                                                {"previous_lr", average.previous_lr},
                                                {"compute_s", average.compute_s},
                                                {"wait_s", average.wait_s},
                                                {"in_flight_steps", average.in_flight_steps}});
    return answer["period"].get<double>();
  }

  // Stores the JSON in integers that a double can hold, as a joining rank receives them.
  void serialize(extension::State& state) override {
    constexpr std::size_t word_bytes = 6;
    constexpr std::int64_t max_bytes = 1 << 20;
    std::int64_t size = std::ssize(attributes_);
    state.scalar("bytes", size);
    if (size < 0 || size > max_bytes) fail("a period rule's attributes must not exceed {} bytes", max_bytes);
    attributes_.resize(static_cast<std::size_t>(size));
    for (std::size_t first = 0; first < attributes_.size(); first += word_bytes) {
      const std::size_t count = std::min(word_bytes, attributes_.size() - first);
      std::int64_t word = 0;
      std::memcpy(&word, &attributes_[first], count);
      state.scalar(std::to_string(first), word);
      std::memcpy(&attributes_[first], &word, count);
    }
  }

 private:
  nlohmann::json call(const char* method, const nlohmann::json& inputs) {
    nlohmann::json answer = server_->call(
        {{"call", method}, {"arguments", arguments_}, {"state", attributes_}, {"inputs", inputs}});
    attributes_ = answer["state"];
    return answer;
  }

  const std::shared_ptr<RuleServer> server_;
  const nlohmann::json arguments_;
  const Needs needs_;
  std::string attributes_;  // and arguments of the Python object, as JSON
  long synchronous_steps_ = 0;
};

// An integer default also accepts a fraction, since Python code seldom tells them apart.
nlohmann::json read_rule_argument(Args& args, const std::string& name, const nlohmann::json& default_value) {
  if (default_value.is_boolean()) return args.flag(name, default_value, "");
  if (default_value.is_string()) return args.text(name, default_value.get<std::string>(), "");
  const double value = args.number(name, default_value.get<double>(), "");
  const bool is_integer =
      default_value.is_number_integer() && value == std::floor(value) && std::abs(value) < 0x1p53;
  return is_integer ? nlohmann::json(std::lround(value)) : nlohmann::json(value);
}

}  // namespace

RuleFactory load_python_rule(Args& args) {
  const std::shared_ptr<RuleServer> server = server_for(args.owner());
  const nlohmann::json description = server->call(nlohmann::json::object());
  nlohmann::json arguments = nlohmann::json::object();
  for (const nlohmann::json& parameter : description["parameters"]) {
    const std::string name = parameter[0];
    arguments[name] = read_rule_argument(args, name, parameter[1]);
  }
  const std::vector<std::string> names = description["needs"];
  const auto has = [&names](const char* name) { return std::ranges::count(names, name) > 0; };
  const PeriodRule::Needs needs{has("loss"), has("consensus_distance"), has("run_length"), has("times")};
  return [=] { return std::make_unique<PythonRule>(server, arguments, needs); };
}

}  // namespace tacit::schedule
