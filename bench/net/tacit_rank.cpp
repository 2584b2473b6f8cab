// One tacit rank in the network benchmarks. `all_reduce-copied` copies from and to memory that tacit does not
// own; `write-all_reduce` overwrites the vector before each round.
#include <fmt/core.h>

#include <cstring>

#include "backends/backend.h"
#include "base/error.h"
#include "base/system.h"
#include "bench/net/commands.h"
#include "bench/run_main.h"
#include "planner/network_benchmark.h"

namespace tacit::bench {
namespace {

constexpr std::size_t max_bytes = std::size_t{1} << 26;
constexpr std::size_t line = 64;

class Rank final : public NodeProgram {
 public:
  Rank(Engine& engine, const std::string& directory)
      : engine_(engine), channel_(directory, engine.rank()), own_(max_bytes / sizeof(float), 1) {
    constexpr std::size_t stride = max_bytes + line;
    const auto memory = engine.memory(2 * stride);
    const auto buffer = [&](std::size_t at) {
      return Buffer{reinterpret_cast<float*>(memory.data() + at), max_bytes / sizeof(float)};
    };
    buffers_ = {buffer(0), buffer(stride)};
    engine.ops().fill(buffers_.x, 1);
    engine.ops().fill(buffers_.mixed, 1);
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
      engine_.ops().fill(buffers_.x.slice(0, command.count()), 1);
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

int start(const std::string& directory, const std::string& backend) {
  return run_main([&] {
    const auto instance = backends().make(backend);
    instance->rendezvous({{"command", "bench"}});
    instance->run([&](Engine& engine) { return std::make_unique<Rank>(engine, directory); });
    return 0;
  });
}

}  // namespace
}  // namespace tacit::bench

int main(int count, char** argv) {
  if (count != 3) {
    fmt::print(stderr, "usage: tacit_rank DIR BACKEND\n");
    return 2;
  }
  return tacit::bench::start(argv[1], argv[2]);
}
