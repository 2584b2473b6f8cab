// One tacit rank in the network benchmarks. `mean-copied` copies from and to memory that tacit does not own;
// `write-mean` overwrites the vector before each round.
#include <fmt/core.h>


#include <cstring>

#include "base/system.h"
#include "base/error.h"
#include "bench/guarded.h"
#include "bench/net/orders.h"
#include "forecast/survey.h"
#include "world/world.h"

namespace tacit::bench {
namespace {

constexpr std::size_t most_bytes = std::size_t{1} << 26;
constexpr std::size_t line = 64;


class Rank final : public NodeProgram {
 public:
  Rank(Engine& engine, const std::string& folder)
      : engine_(engine), orders_(folder, engine.rank()), own_(most_bytes / sizeof(float), 1) {
    constexpr std::size_t stride = most_bytes + line;
    const auto memory = engine.memory(2 * stride);
    const auto buffer = [&](std::size_t at) {
      return Buffer{reinterpret_cast<float*>(memory.data() + at), most_bytes / sizeof(float)};
    };
    buffers_ = {buffer(0), buffer(stride)};
    engine.ops().fill(buffers_.x, 1);
    engine.ops().fill(buffers_.mixed, 1);
    graph_ = topologies().make("one_peer")->on(engine.size());
  }

  bool advance() override {
    Order order;
    if (!orders_.next(order)) return false;
    const auto rounds = order.operation == "gossip" ? gossip_rounds(engine_, buffers_, *graph_)
                                                    : average_rounds(engine_, buffers_);
    if (order.what == "check") {
      check(order, *rounds);
    } else {
      run(order, *rounds);
    }
    return true;
  }

 private:
  void run(const Order& order, Rounds& rounds) {
    std::vector<double> seconds;
    for (long batch = 0; batch < order.batches; ++batch) {
      meet();
      const double begin = seconds_now();
      for (long round = 0; round < order.rounds; ++round) play(order, rounds);
      seconds.push_back(seconds_now() - begin);
    }
    meet();
    rounds.settle();
    orders_.tell(seconds);
  }

  void check(const Order& order, Rounds& rounds) {
    for (std::size_t i = 0; i < order.count(); ++i) own_[i] = buffers_.x.at[i] = given(engine_.rank(), i);
    play(order, rounds);
    const float* result = order.operation == "gossip"        ? buffers_.mixed.at
                          : order.operation == "mean-copied" ? own_.data()
                                                             : buffers_.x.at;
    orders_.tell_worst(worst_of(order, engine_.rank(), engine_.size(), result));
    meet();
    rounds.settle();
  }

  void play(const Order& order, Rounds& rounds) {
    const bool copied = order.operation == "mean-copied";
    if (order.operation == "write-mean" && order.what == "run") {
      engine_.ops().fill(buffers_.x.part(0, order.count()), 1);
    }
    if (copied) std::memcpy(buffers_.x.at, own_.data(), order.bytes);
    rounds.play(0, step_, order.count());
    rounds.play(1, step_, order.count());
    if (copied) std::memcpy(own_.data(), buffers_.x.at, order.bytes);
    step_ += steps_of_round;
  }

  void meet() {
    double scalar = 0;
    Request request = engine_.mean({Channel::agreement, step_, {}, {&scalar, 1}, {0, 1, engine_.size()}});
    request.finish();
    step_ += steps_of_round;
  }

  Engine& engine_;
  Orders orders_;
  Pair buffers_;
  std::vector<float> own_;
  std::unique_ptr<Graph> graph_;
  long step_ = 0;
};

int start(const std::string& folder, const std::string& world) {
  return guarded([&] {
    const auto made = worlds().make(world);
    made->meet({{"command", "bench"}});
    made->run([&](Engine& engine) { return std::make_unique<Rank>(engine, folder); });
    return 0;
  });
}

}  // namespace
}  // namespace tacit::bench

int main(int count, char** words) {
  if (count != 3) {
    fmt::print(stderr, "usage: tacit_rank DIR BACKEND\n");
    return 2;
  }
  return tacit::bench::start(words[1], words[2]);
}
