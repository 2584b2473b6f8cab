// A rank that times training steps. It accepts the commands of commands.h, where BYTES is the batch size (for
// `exchange`, the model size) and OPERATION is one of:
// - compute: steps without communication
// - exchange: gossip rounds without training
// - stale, blocking: one-peer gossip with delay = 1 or 0
// - parallel, parallel-X: gradient all-reduce, optionally in buckets of X MB
#include <fmt/core.h>

#include "base/error.h"
#include "base/system.h"
#include "bench/net/commands.h"
#include "bench/run_main.h"
#include "planner/network_benchmark.h"
#include "runner/run.h"

namespace tacit::bench {
namespace {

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

  [[nodiscard]] double seconds_of_step() const {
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

double seconds_of_step(Backend& backend, const std::string& task_name, const RankCommand& command) {
  const auto task = tasks().make(task_name + fmt::format(", batch={})", command.bytes));
  const auto work = task->shard(backend.nodes(), Key(1));
  const TimedTask timed(*work);
  const Method method = make_method(recipe_for(command.operation));
  Run run(method, *task, timed, backend);
  run.options.steps = command.rounds + warmup_steps + 1;
  run.options.log_every = run.options.steps;
  run.options.eval_every = 0;
  (void)run.train(std::span<Sink* const>(), StopFlag());
  return timed.seconds_of_step();
}

// Times back-to-back gossip rounds.
class ExchangeLoop final : public NodeProgram {
 public:
  ExchangeLoop(Engine& engine, const RankCommand& command, double& seconds)
      : engine_(engine),
        graph_(topologies().make("one_peer")->build(engine.size())),
        command_(command),
        seconds_(seconds) {
    const std::size_t stride = (command.bytes + 127) / 64 * 64;
    const auto memory = engine.memory(2 * stride);
    const auto buffer = [&](std::size_t at) {
      return Buffer{reinterpret_cast<float*>(memory.data() + at), command_.count()};
    };
    rounds_ = gossip_rounds(engine_, {buffer(0), buffer(stride)}, *graph_);
  }

  bool advance() override {
    double begin = 0;
    for (long step = 0; step < command_.rounds + warmup_steps; ++step) {
      if (step == warmup_steps) begin = monotonic_seconds();
      rounds_->run_phase(0, step, command_.count());
      rounds_->run_phase(1, step, command_.count());
    }
    seconds_ = (monotonic_seconds() - begin) / static_cast<double>(command_.rounds);
    rounds_->finish();
    return false;
  }

 private:
  Engine& engine_;
  std::unique_ptr<Graph> graph_;
  RankCommand command_;
  double& seconds_;
  std::unique_ptr<Rounds> rounds_;
};

double seconds_of_exchange(Backend& backend, const RankCommand& command) {
  double seconds = 0;
  backend.rendezvous({{"exchange", std::to_string(command.bytes)}});
  backend.run([&](Engine& engine) { return std::make_unique<ExchangeLoop>(engine, command, seconds); });
  return seconds;
}

int start(const std::string& directory, const std::string& backend_name, const std::string& task) {
  return run_main([&] {
    const auto backend = backends().make(backend_name);
    CommandChannel channel(directory, backend->first_rank());
    for (RankCommand command; channel.next(command);) {
      const double seconds = command.operation == "exchange" ? seconds_of_exchange(*backend, command)
                                                             : seconds_of_step(*backend, task, command);
      channel.reply_seconds({seconds * static_cast<double>(command.rounds)});
    }
    return 0;
  });
}

}  // namespace
}  // namespace tacit::bench

int main(int count, char** argv) {
  if (count != 4) {
    fmt::print(stderr, "usage: trainer_rank DIR BACKEND TASK (omit the closing parenthesis of TASK)\n");
    return 2;
  }
  return tacit::bench::start(argv[1], argv[2], argv[3]);
}
