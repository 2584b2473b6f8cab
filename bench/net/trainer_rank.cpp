// A rank that trains: how long do steps take without a network, with it, and with rounds in flight? Beside
// the orders of orders.h, where BYTES is the size of a batch, for `exchange` that of a model:
//
//     compute     steps alone                     stale     gossip with one peer, lag = 1
//     exchange    rounds of gossip, no training   blocking  gossip with one peer, waited for
//     parallel    gradients are averaged          parallel-X  likewise, in buckets of X MB
#include <fmt/core.h>

#include <chrono>

#include "base/error.h"
#include "bench/guarded.h"
#include "bench/net/orders.h"
#include "forecast/survey.h"
#include "runner/run.h"

namespace tacit::bench {
namespace {

constexpr long unmeasured = 3;  // first steps: connections are made

double now() {
  return std::chrono::duration<double>(std::chrono::steady_clock::now().time_since_epoch()).count();
}

// Notes when each step begins.
class Clocked final : public Work {
 public:
  explicit Clocked(const Work& work) : work_(work) {}

  double gradient(const Place& at, ConstVec x, Vec gradient, const Workspace& workspace) const override {
    began_.push_back(now());
    return work_.gradient(at, x, gradient, workspace);
  }
  Score score(ConstVec x, int part, int parts, const Workspace& workspace) const override {
    return work_.score(x, part, parts, workspace);
  }

  [[nodiscard]] double seconds_of_step() const {
    const auto steps = static_cast<double>(began_.size() - 1 - unmeasured);
    return (began_.back() - began_[unmeasured]) / steps;
  }

 private:
  const Work& work_;
  mutable std::vector<double> began_;  // a process plays one node
};

Recipe recipe_for(const std::string& operation) {
  if (operation == "compute") return recipe_with({{"stop_check_every", "100000"}});
  if (operation == "parallel") return recipe_with({{"gradients", "dense"}});
  if (operation.starts_with("parallel-")) {
    return recipe_with({{"gradients", fmt::format("dense(bucket={})", operation.substr(9))}});
  }
  return recipe_with(
      {{"topology", "one_peer"}, {"lag", operation == "stale" ? "1" : "0"}, {"stop_check_every", "100000"}});
}

double seconds_of_step(World& world, const std::string& task_name, const Order& order) {
  const auto task = tasks().make(task_name + fmt::format(", batch={})", order.bytes));
  const auto work = task->on(world.nodes(), Key(1));
  const Clocked clocked(*work);
  const Method method = make_method(recipe_for(order.operation));
  Run run(method, *task, clocked, world);
  run.options.steps = order.rounds + unmeasured + 1;
  run.options.sample = run.options.steps;
  run.options.evaluate = 0;
  (void)run.train(std::span<Sink* const>(), StopFlag());
  return clocked.seconds_of_step();
}

// Rounds of gossip with nothing in between, but for a look at the clock.
class Exchanging final : public NodeProgram {
 public:
  Exchanging(Engine& engine, const Order& order, double& seconds)
      : engine_(engine),
        graph_(topologies().make("one_peer")->on(engine.size())),
        order_(order),
        seconds_(seconds) {
    const std::size_t stride = (order.bytes + 127) / 64 * 64;
    const auto memory = engine.memory(2 * stride);
    const auto buffer = [&](std::size_t at) {
      return Buffer{reinterpret_cast<float*>(memory.data() + at), order_.count()};
    };
    rounds_ = gossip_rounds(engine_, {buffer(0), buffer(stride)}, *graph_);
  }

  bool advance() override {
    double begin = 0;
    for (long step = 0; step < order_.rounds + unmeasured; ++step) {
      if (step == unmeasured) begin = now();
      rounds_->play(0, step, order_.count());
      rounds_->play(1, step, order_.count());
    }
    seconds_ = (now() - begin) / static_cast<double>(order_.rounds);
    rounds_->settle();
    return false;
  }

 private:
  Engine& engine_;
  std::unique_ptr<Graph> graph_;
  Order order_;
  double& seconds_;
  std::unique_ptr<Rounds> rounds_;
};

double seconds_of_exchange(World& world, const Order& order) {
  double seconds = 0;
  world.meet({{"exchange", std::to_string(order.bytes)}});
  world.run([&](Engine& engine) { return std::make_unique<Exchanging>(engine, order, seconds); });
  return seconds;
}

int start(const std::string& folder, const std::string& world_name, const std::string& task) {
  return guarded([&] {
    const auto world = worlds().make(world_name);
    Orders orders(folder, world->first());
    for (Order order; orders.next(order);) {
      const double seconds = order.operation == "exchange" ? seconds_of_exchange(*world, order)
                                                           : seconds_of_step(*world, task, order);
      orders.tell({seconds * static_cast<double>(order.rounds)});
    }
    return 0;
  });
}

}  // namespace
}  // namespace tacit::bench

int main(int count, char** words) {
  if (count != 4) {
    fmt::print(stderr, "usage: trainer_rank FOLDER WORLD TASK, the task without its last bracket\n");
    return 2;
  }
  return tacit::bench::start(words[1], words[2], words[3]);
}
