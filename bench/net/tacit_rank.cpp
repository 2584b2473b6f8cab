// One tacit rank that accepts the commands of commands.h. Without a task, it times these operations:
// - mean, gossip: an all-reduce, and a round of one-peer gossip
// - mean-copied: an all-reduce that copies from and to memory that tacit does not own
// - write-mean: an all-reduce after overwriting the vector
// With a task, it times training steps, where BYTES is the batch size:
// - compute: no communication
// - stale, blocking: one-peer gossip with delay = 1 or 0
// - parallel, parallel-X: gradient all-reduce, optionally in buckets of X MB
#include <fmt/core.h>

#include <cstring>

#include "backends/backend.h"
#include "base/error.h"
#include "base/system.h"
#include "bench/net/commands.h"
#include "optimizers/optimizers.h"
#include "planner/network_benchmark.h"
#include "runner/adjust.h"
#include "runner/run.h"
#include "simulator/backends.h"

namespace tacit::bench {
namespace {

constexpr std::size_t max_bytes = std::size_t{1} << 26;
constexpr std::size_t cache_line = 64;

class CollectiveRank final : public NodeProgram {
 public:
  CollectiveRank(Engine& engine, const std::string& directory)
      : engine_(engine), channel_(directory, engine.rank()), own_(max_bytes / sizeof(float), 1) {
    constexpr std::size_t stride = max_bytes + cache_line;
    const auto memory = engine.memory(2 * stride);
    const auto buffer = [&](std::size_t at) {
      return Buffer{reinterpret_cast<float*>(memory.data() + at), max_bytes / sizeof(float)};
    };
    buffers_ = {buffer(0), buffer(stride)};
    ops::fill(buffers_.x, 1);
    ops::fill(buffers_.mixed, 1);
    graph_ = topologies().make("one_peer")->build(engine.size());
  }

  bool advance() override {
    RankCommand command;
    if (!channel_.next(command)) return false;
    const auto rounds = command.operation == "gossip" ? gossip_rounds(engine_, buffers_, *graph_)
                                                      : average_rounds(engine_, buffers_);
    if (command.verb == "check") {
      check(command, *rounds);
    } else {
      run(command, *rounds);
    }
    return true;
  }

 private:
  void run(const RankCommand& command, Rounds& rounds) {
    std::vector<double> seconds;
    for (long batch = 0; batch < command.batches; ++batch) {
      barrier();
      const double begin = monotonic_seconds();
      for (long round = 0; round < command.rounds; ++round) run_round(command, rounds);
      seconds.push_back(monotonic_seconds() - begin);
    }
    barrier();
    rounds.finish();
    channel_.reply_seconds(seconds);
  }

  void check(const RankCommand& command, Rounds& rounds) {
    for (std::size_t i = 0; i < command.count(); ++i)
      own_[i] = buffers_.x.data[i] = check_input(engine_.rank(), i);
    run_round(command, rounds);
    const float* result = command.operation == "gossip"        ? buffers_.mixed.data
                          : command.operation == "mean-copied" ? own_.data()
                                                               : buffers_.x.data;
    channel_.reply_max_error(max_relative_error(command, engine_.rank(), engine_.size(), result));
    barrier();
    rounds.finish();
  }

  void run_round(const RankCommand& command, Rounds& rounds) {
    const bool copied = command.operation == "mean-copied";
    if (command.operation == "write-mean" && command.verb == "run") {
      ops::fill(buffers_.x.slice(0, command.count()), 1);
    }
    if (copied) std::memcpy(buffers_.x.data, own_.data(), command.bytes);
    rounds.run_phase(0, step_, command.count());
    rounds.run_phase(1, step_, command.count());
    if (copied) std::memcpy(own_.data(), buffers_.x.data, command.bytes);
    step_ += steps_per_round;
  }

  void barrier() {
    double scalar = 0;
    Request request =
        engine_.all_reduce({Channel::schedule, step_, {}, {&scalar, 1}, {0, 1, engine_.size()}});
    request.finish();
    step_ += steps_per_round;
  }

  Engine& engine_;
  CommandChannel channel_;
  BufferPair buffers_;
  std::vector<float> own_;
  std::unique_ptr<Graph> graph_;
  long step_ = 0;
};

constexpr long warmup_steps = 3;  // connections are established during these steps

// Records the start time of each step.
class TimedTask final : public ShardedTask {
 public:
  explicit TimedTask(const ShardedTask& work) : work_(work) {}

  double gradient(const BatchId& at, ConstVec x, Vec gradient, const Workspace& workspace) const override {
    start_times_.push_back(monotonic_seconds());
    return work_.gradient(at, x, gradient, workspace);
  }
  Score evaluate(ConstVec x, int part, int parts, const Workspace& workspace) const override {
    return work_.evaluate(x, part, parts, workspace);
  }

  [[nodiscard]] double step_seconds() const {
    const auto steps = static_cast<double>(start_times_.size() - 1 - warmup_steps);
    return (start_times_.back() - start_times_[warmup_steps]) / steps;
  }

 private:
  const ShardedTask& work_;
  mutable std::vector<double> start_times_;  // unsynchronized: a process runs one node
};

Recipe recipe_for(const std::string& operation) {
  if (operation == "compute") return recipe_with({{"stop_check_every", "100000"}});
  if (operation == "parallel") return recipe_with({{"gradients", "dense"}});
  if (operation.starts_with("parallel-")) {
    return recipe_with({{"gradients", fmt::format("dense(bucket={})", operation.substr(9))}});
  }
  return recipe_with({{"topology", "one_peer"},
                      {"delay", operation == "stale" ? "1" : "0"},
                      {"stop_check_every", "100000"}});
}

double step_seconds(Backend& backend, const std::string& task_name, const RankCommand& command) {
  const auto task = tasks().make(task_name + fmt::format(", batch={})", command.bytes));
  const auto work = task->shard(backend.nodes(), Key(1));
  const TimedTask timed(*work);
  const Method method = make_method(recipe_for(command.operation));
  Run run(method, *task, timed, backend);
  run.options.steps = command.rounds + warmup_steps + 1;
  run.options.log_every = run.options.steps;
  run.options.eval_every = 0;
  (void)run.train(std::span<Sink* const>(), StopFlag());
  return timed.step_seconds();
}

void serve(const std::string& directory, const std::string& backend_spec, const std::string& task) {
  const auto backend = backends().make(backend_spec);
  if (task.empty()) {
    backend->rendezvous({{"command", "bench"}});
    backend->run([&](Engine& engine) { return std::make_unique<CollectiveRank>(engine, directory); });
    return;
  }
  CommandChannel channel(directory, backend->first_rank());
  for (RankCommand command; channel.next(command);) {
    channel.reply_seconds({step_seconds(*backend, task, command) * static_cast<double>(command.rounds)});
  }
}

}  // namespace
}  // namespace tacit::bench

int main(int argc, char** argv) try {
  if (argc != 3 && argc != 4)
    tacit::fail("usage: tacit_rank DIR BACKEND [TASK] (omit the closing parenthesis of TASK)");
  tacit::bench::serve(argv[1], argv[2], argc == 4 ? argv[3] : "");
  return 0;
} catch (const tacit::Error& error) {
  fmt::print(stderr, "{}\n", error.what());
  return 2;
}
