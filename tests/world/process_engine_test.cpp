// Tests rounds over a transport, independently of the network.
#include "world/process_engine.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <array>
#include <deque>
#include <map>

#include "base/error.h"
#include "harness.h"
#include "loop_wire.h"
#include "same.h"
#include "seeds.h"
#include "tcp_ranks.h"

namespace tacit::test::process_engine_test {
namespace {

class OverTransport : public testing::TestWithParam<std::string> {};

TEST_P(OverTransport, MatchesTheSimulatorBitwise) {
  for (const int nodes : {1, 2, 3, 5, 8}) {
    if (nodes % load_recipe(GetParam()).groups != 0) continue;
    Case given{shortened(GetParam()), "quadratic(dim=37, noise=0.3)", fmt::format("sim(nodes={})", nodes),
               40};
    const Result sim = play(given);
    LoopWorld wires(nodes, 64, 7);
    const Result over = play_in(wires, given);
    SCOPED_TRACE(nodes);
    expect_same(sim, over);
  }
}

INSTANTIATE_TEST_SUITE_P(Library, OverTransport, testing::ValuesIn(recipe_names()), [](const auto& recipe) {
  std::string name = recipe.param;
  std::replace(name.begin(), name.end(), '-', '_');
  return name;
});

// A single phase in which a node waits for an all-reduce or for a message from its left neighbor.
class Once final : public NodeProgram {
 public:
  Once(Engine& engine, bool averages) : engine_(engine), averages_(averages), x_(1000) {}

  bool advance() override {
    const int n = engine_.size(), rank = engine_.rank();
    const Buffer buffer{x_.data(), x_.size()};
    if (averages_) {
      engine_.mean({Channel::average, 17, buffer, {}, {0, 1, n}}).wait();
      return false;
    }
    const std::array to{(rank + 1) % n}, from{(rank + n - 1) % n};
    Request request = engine_.exchange({Channel::gossip, 17, {buffer, {}, {}}, to, from});
    request.finish();
    return false;
  }

 private:
  Engine& engine_;
  bool averages_;
  std::vector<float> x_;
};

TEST(ProcessEngine, TimeoutReportsThePeerAndBytesReceived) {
  for (const bool averages : {false, true}) {
    LoopWorld world(3, 64, 1);
    world.timeout_s = 0.2;
    world.hub().silence(1);
    const auto play = [&] {
      world.run([&](Engine& engine) { return std::make_unique<Once>(engine, averages); });
    };
    EXPECT_THROW(play(), Error);
    EXPECT_THAT(world.said[2], testing::HasSubstr("at step 17 waiting for rank 1"));
    EXPECT_THAT(world.said[2], testing::HasSubstr(averages ? "(average, phase 0" : "(gossip, phase 0"));
    EXPECT_THAT(world.said[2], testing::HasSubstr(" bytes received"));
    EXPECT_THAT(world.said[2], testing::HasSubstr("no status available"));
  }
}

TEST(ProcessEngine, DoesNotTimeOutWhileDataArrives) {
  for (const bool averages : {false, true}) {
    LoopWorld world(3, 64, 1, 1);
    world.run([&](Engine& engine) { return std::make_unique<Once>(engine, averages); });
    double told = 0;  // published during the wait, so that peers can see the progress
    for (int rank = 0; rank < 3; ++rank) told += world.hub().wire(rank).status().moved;
    EXPECT_GT(told, 0);
  }
}

TEST(ProcessEngine, DoesNotTimeOutWhileAPeerMakesProgress) {
  LoopWorld world(3, 64, 1, 1);
  std::vector<float> x(1000);
  const Message message{{x.data(), x.size()}, {}, {}};
  const std::array<int, 3> ranks{0, 1, 2};
  const auto one = [&](int rank) { return std::span(ranks).subspan(static_cast<std::size_t>(rank), 1); };
  // Rank 2 sends to rank 1, which then sends to rank 0.
  world.run(tcp::test::steps([&](Engine& engine, long step) {
    const int from = 2 - static_cast<int>(step), to = from - 1;
    if (engine.rank() == from || engine.rank() == to) {
      const bool sends = engine.rank() == from;
      Request request =
          engine.exchange({Channel::gossip, step, message, sends ? one(to) : std::span<const int>(),
                           sends ? std::span<const int>() : one(from)});
      request.finish();
    }
    return step < 1;
  }));
}

TEST(ProcessEngine, PublishesProgressWhileQueuedBehindAnotherRound) {
  LoopWorld world(2, 64, 1, 1);
  std::vector<float> x(1000);
  std::array<double, 2> told{};
  world.run(tcp::test::steps([&](Engine& engine, long /*step*/) {
    const auto rank = static_cast<std::size_t>(engine.rank());
    const std::array other{1 - engine.rank()};
    Request first = engine.exchange({Channel::gossip, 0, {{x.data(), x.size()}, {}, {}}, other, other});
    engine.mean({Channel::average, 0, {}, {}, {0, 1, 2}}).wait();
    told[rank] = world.hub().wire(engine.rank()).status().moved;
    first.finish();
    return false;
  }));
  EXPECT_GE(told[0] + told[1], 64);
}

// One action of a rank: open an all-reduce on a channel, or wait for the open one.
struct Deed {
  Channel channel;
  bool waits;
  std::size_t pieces;  // per slice
};
using Program = std::vector<Deed>;

constexpr std::size_t small_piece = 64;

class Rank {
 public:
  Rank(LoopHub& hub, int rank, int ranks)
      : engine_(hub.wire(rank), {rank, ranks, 1, std::chrono::steady_clock::now()}) {}

  // Performs the next action. Returns false if the rank is done or blocked.
  bool go_on(const Program& program) {
    if (done(program)) return false;
    const auto [channel, waits, pieces] = program[done_];
    auto& [request, buffer] = open_[channel];
    if (waits) {
      if (!request.over()) return false;
      request.finish();
      const float mean = static_cast<float>(engine_.size() - 1) / 2;
      EXPECT_EQ(buffer, std::vector<float>(buffer.size(), mean));
    } else {
      const auto size = static_cast<std::size_t>(engine_.size()) * pieces * small_piece / sizeof(float);
      buffer.assign(size, static_cast<float>(engine_.rank()));
      request = engine_.mean(
          {channel, static_cast<long>(done_), {buffer.data(), size}, {}, {0, 1, engine_.size()}});
    }
    ++done_;
    return true;
  }
  [[nodiscard]] bool done(const Program& program) const { return done_ == program.size(); }

 private:
  ProcessEngine engine_;
  std::map<Channel, std::pair<Request, std::vector<float>>> open_;
  std::size_t done_ = 0;
};

// Returns true if all ranks finish under the interleaving chosen by `seed`.
bool all_end(const Program& program, int ranks, std::size_t streams, std::uint64_t seed) {
  LoopHub hub(ranks, small_piece, seed, streams);
  std::deque<Rank> all;
  for (int rank = 0; rank < ranks; ++rank) all.emplace_back(hub, rank, ranks);
  const std::size_t movers = all.size() + 1;
  bool moved = true;
  for (std::uint64_t draw = 0; moved; ++draw) {
    const std::size_t first = Key(seed).at(draw).below(movers);
    moved = false;
    for (std::size_t k = first; k < first + movers && !moved; ++k) {
      moved = k % movers == all.size() ? hub.move() : all[k % movers].go_on(program);
    }
  }
  return std::all_of(all.begin(), all.end(), [&](const Rank& one) { return one.done(program); });
}

// One large all-reduce in flight, overlapped with several small ones.
Program with_a_flight(std::size_t pieces) {
  Program program = {{Channel::average, false, pieces}};
  for (int k = 0; k < 4; ++k) {
    program.insert(program.end(), {{Channel::gradients, false, 0}, {Channel::gradients, true, 0}});
  }
  program.push_back({Channel::average, true, 0});
  return program;
}

// Gradient buckets, two of which are in flight at a time.
Program in_parts(std::size_t pieces) {
  Program program = {{Channel::gradients, false, pieces}, {Channel::early, false, pieces}};
  for (int k = 0; k < 4; ++k) {
    for (const Channel channel : {Channel::gradients, Channel::early}) {
      program.push_back({channel, true, 0});
      if (k < 3) program.push_back({channel, false, pieces});
    }
  }
  return program;
}

TEST(ProcessEngine, ConcurrentAllReducesCompleteUnderAnyInterleaving) {
  int flights = 0, parts = 0;  // deadlock counts
  const Window range = seeds(600);
  for (auto seed = static_cast<std::uint64_t>(range.first); std::cmp_less_equal(seed, range.last); ++seed) {
    const int ranks = 3 + static_cast<int>(seed % 5);
    const std::size_t streams = 1 + seed / 5 % 2, pieces = 2 + seed / 10 % 3;
    flights += all_end(with_a_flight(pieces), ranks, streams, seed) ? 0 : 1;
    parts += all_end(in_parts(pieces), ranks, streams, seed) ? 0 : 1;
  }
  EXPECT_EQ(flights, 0);
  EXPECT_EQ(parts, 0);
}

}  // namespace
}  // namespace tacit::test::process_engine_test
