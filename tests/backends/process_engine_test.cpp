// Tests rounds over a transport, independently of the network.
#include "backends/process_engine.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <array>
#include <deque>
#include <latch>
#include <map>
#include <thread>

#include "base/error.h"
#include "expect_same.h"
#include "harness.h"
#include "loopback_transport.h"
#include "seeds.h"
#include "tcp_ranks.h"

namespace tacit::test::process_engine_test {
namespace {

class OverTransport : public testing::TestWithParam<std::string> {};

TEST_P(OverTransport, MatchesTheSimulatorBitwise) {
  for (const int nodes : {1, 2, 3, 5, 8}) {
    if (nodes % load_recipe(GetParam()).group_size != 0) continue;
    RunCase test_case{shortened_recipe(GetParam()), "quadratic(dim=37, noise=0.3)",
                      fmt::format("sim(nodes={})", nodes), 40};
    const RunResult sim = run_case(test_case);
    LoopbackBackend loopback(nodes, 64, 7);
    const RunResult over = run_case_on(loopback, test_case);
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
class SingleRound final : public NodeProgram {
 public:
  SingleRound(Engine& engine, bool use_all_reduce)
      : engine_(engine), use_all_reduce_(use_all_reduce), x_(1000) {}

  bool advance() override {
    const int n = engine_.size(), rank = engine_.rank();
    const Buffer buffer{x_.data(), x_.size()};
    if (use_all_reduce_) {
      engine_.all_reduce({Channel::average, 17, buffer, {}, {0, 1, n}}).wait();
      return false;
    }
    const std::array to{(rank + 1) % n}, from{(rank + n - 1) % n};
    Request request = engine_.exchange({Channel::gossip, 17, {buffer, {}, {}}, to, from});
    request.finish();
    return false;
  }

 private:
  Engine& engine_;
  bool use_all_reduce_;
  std::vector<float> x_;
};

TEST(ProcessEngine, TimeoutReportsThePeerAndBytesReceived) {
  for (const bool use_all_reduce : {false, true}) {
    LoopbackBackend backend(3, 64, 1);
    backend.timeout_s = 0.2;
    backend.hub().partition(1);
    const auto run = [&] {
      backend.run([&](Engine& engine) { return std::make_unique<SingleRound>(engine, use_all_reduce); });
    };
    EXPECT_THROW(run(), RuntimeError);
    EXPECT_THAT(backend.errors[2], testing::HasSubstr("at step 17 waiting for rank 1"));
    EXPECT_THAT(backend.errors[2],
                testing::HasSubstr(use_all_reduce ? "(average, phase 0" : "(gossip, phase 0"));
    EXPECT_THAT(backend.errors[2], testing::HasSubstr(" bytes received"));
    EXPECT_THAT(backend.errors[2], testing::HasSubstr("no status available"));
  }
}

TEST(ProcessEngine, ConfirmsAnExchangeOnlyAfterTheLastRankHasSent) {
  LoopbackBackend backend(3, 64, 1);
  std::vector<float> x(1000);
  std::latch early_ranks(2);
  backend.run(tcp::test::steps([&](Engine& engine, long step) {
    const int rank = engine.rank();
    const std::array others{rank == 0 ? 1 : 0, rank == 2 ? 1 : 2};
    if (rank == 1) early_ranks.wait();
    Request request = engine.exchange({.channel = Channel::average,
                                       .step = step,
                                       .message = {{x.data(), x.size()}, {}, {}},
                                       .to = others,
                                       .from = others,
                                       .is_confirmed = true});
    std::this_thread::sleep_for(std::chrono::milliseconds(rank == 1 ? 0 : 50));
    const double before_s = engine.now();
    if (rank != 1) early_ranks.count_down();
    request.wait_for_all();
    const double confirmed_s = request.confirmed_s();
    EXPECT_TRUE(rank == 1 || confirmed_s > before_s) << rank;
    std::this_thread::sleep_for(std::chrono::milliseconds(1));
    EXPECT_EQ(request.confirmed_s(), confirmed_s) << "it follows the clock";
    request.finish();
    return false;
  }));
}

TEST(ProcessEngine, DoesNotTimeOutWhileDataArrives) {
  for (const bool use_all_reduce : {false, true}) {
    LoopbackBackend backend(3, 64, 1, 1);
    backend.run([&](Engine& engine) { return std::make_unique<SingleRound>(engine, use_all_reduce); });
    double published = 0;  // published during the wait, so that peers can see the progress
    for (int rank = 0; rank < 3; ++rank)
      published += backend.hub().transport(rank).status().bytes_transferred;
    EXPECT_GT(published, 0);
  }
}

TEST(ProcessEngine, DoesNotTimeOutWhileAPeerMakesProgress) {
  LoopbackBackend backend(3, 64, 1, 1);
  std::vector<float> x(1000);
  const Message message{{x.data(), x.size()}, {}, {}};
  const std::array<int, 3> ranks{0, 1, 2};
  const auto only = [&](int rank) { return std::span(ranks).subspan(static_cast<std::size_t>(rank), 1); };
  // Rank 2 sends to rank 1, which then sends to rank 0.
  backend.run(tcp::test::steps([&](Engine& engine, long step) {
    const int from = 2 - static_cast<int>(step), to = from - 1;
    if (engine.rank() == from || engine.rank() == to) {
      const bool sends = engine.rank() == from;
      Request request =
          engine.exchange({Channel::gossip, step, message, sends ? only(to) : std::span<const int>(),
                           sends ? std::span<const int>() : only(from)});
      request.finish();
    }
    return step < 1;
  }));
}

TEST(ProcessEngine, PublishesProgressWhileQueuedBehindAnotherRound) {
  LoopbackBackend backend(2, 64, 1, 1);
  std::vector<float> x(1000);
  std::array<double, 2> published{};
  backend.run(tcp::test::steps([&](Engine& engine, long /*step*/) {
    const auto rank = static_cast<std::size_t>(engine.rank());
    const std::array other{1 - engine.rank()};
    Request first = engine.exchange({Channel::gossip, 0, {{x.data(), x.size()}, {}, {}}, other, other});
    engine.all_reduce({Channel::average, 0, {}, {}, {0, 1, 2}}).wait();
    published[rank] = backend.hub().transport(engine.rank()).status().bytes_transferred;
    first.finish();
    return false;
  }));
  EXPECT_GE(published[0] + published[1], 64);
}

// One action of a rank: open an all-reduce on a channel, or wait for the open one.
struct Action {
  Channel channel;
  bool waits;
  std::size_t chunks;  // per slice
};
using Program = std::vector<Action>;

constexpr std::size_t small_chunk = 64;

class Rank {
 public:
  Rank(LoopbackHub& hub, int rank, int ranks)
      : engine_(hub.transport(rank), {rank, ranks, 1, std::chrono::steady_clock::now()}) {}

  // Performs the next action. Returns false if the rank is done or blocked.
  bool advance(const Program& program) {
    if (done(program)) return false;
    const auto [channel, waits, chunks] = program[done_];
    auto& [request, buffer] = open_[channel];
    if (waits) {
      if (!request.is_complete()) return false;
      request.finish();
      const float mean = static_cast<float>(engine_.size() - 1) / 2;
      EXPECT_EQ(buffer, std::vector<float>(buffer.size(), mean));
    } else {
      const auto size = static_cast<std::size_t>(engine_.size()) * chunks * small_chunk / sizeof(float);
      buffer.assign(size, static_cast<float>(engine_.rank()));
      request = engine_.all_reduce(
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
bool all_finish(const Program& program, int ranks, std::size_t streams, std::uint64_t seed) {
  LoopbackHub hub(ranks, small_chunk, seed, streams);
  std::deque<Rank> all;
  for (int rank = 0; rank < ranks; ++rank) all.emplace_back(hub, rank, ranks);
  const std::size_t movers = all.size() + 1;
  bool moved = true;
  for (std::uint64_t iteration = 0; moved; ++iteration) {
    const std::size_t first = Key(seed).at(iteration).below(movers);
    moved = false;
    for (std::size_t k = first; k < first + movers && !moved; ++k) {
      moved = k % movers == all.size() ? hub.advance() : all[k % movers].advance(program);
    }
  }
  return std::all_of(all.begin(), all.end(), [&](const Rank& member) { return member.done(program); });
}

// One large all-reduce in flight, overlapped with several small ones.
Program with_in_flight_round(std::size_t chunks) {
  Program program = {{Channel::average, false, chunks}};
  for (int k = 0; k < 4; ++k) {
    program.insert(program.end(), {{Channel::gradients, false, 0}, {Channel::gradients, true, 0}});
  }
  program.push_back({Channel::average, true, 0});
  return program;
}

// Gradient buckets, two of which are in flight at a time.
Program with_buckets(std::size_t chunks) {
  Program program = {{Channel::gradients, false, chunks}, {Channel::early_gradients, false, chunks}};
  for (int k = 0; k < 4; ++k) {
    for (const Channel channel : {Channel::gradients, Channel::early_gradients}) {
      program.push_back({channel, true, 0});
      if (k < 3) program.push_back({channel, false, chunks});
    }
  }
  return program;
}

TEST(ProcessEngine, ConcurrentAllReducesCompleteUnderAnyInterleaving) {
  int in_flight_deadlocks = 0, bucket_deadlocks = 0;  // deadlock counts
  const StepRange range = seeds(600);
  for (auto seed = static_cast<std::uint64_t>(range.first); std::cmp_less_equal(seed, range.last); ++seed) {
    const int ranks = 3 + static_cast<int>(seed % 5);
    const std::size_t streams = 1 + seed / 5 % 2, chunks = 2 + seed / 10 % 3;
    in_flight_deadlocks += all_finish(with_in_flight_round(chunks), ranks, streams, seed) ? 0 : 1;
    bucket_deadlocks += all_finish(with_buckets(chunks), ranks, streams, seed) ? 0 : 1;
  }
  EXPECT_EQ(in_flight_deadlocks, 0);
  EXPECT_EQ(bucket_deadlocks, 0);
}

}  // namespace
}  // namespace tacit::test::process_engine_test
