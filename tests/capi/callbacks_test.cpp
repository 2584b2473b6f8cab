// Tests of the C API with a storage and a network supplied by the caller.
#include <gtest/gtest.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <condition_variable>
#include <cstring>
#include <deque>
#include <map>
#include <mutex>
#include <random>
#include <span>
#include <thread>

#include "capi/rank.h"
#include "tacit/device.h"

namespace tacit::test::callbacks_test {
namespace {

using Bytes = std::vector<std::byte>;

// The messages in transit between threads.
struct MessageQueues {
  std::mutex mutex;
  std::condition_variable changed;
  std::map<std::array<int, 2>, std::deque<Bytes>> queues;  // by sender and receiver
  long sends_until_failure = 1L << 40;
};

// One rank's tacit_network over MessageQueues.
struct ThreadNetwork {
  int attach(tacit_session* session) {
    const tacit_network network{sizeof network, this, rank, size, send, receive, abort};
    return tacit_set_network(session, &network);
  }

  static int send(void* user, int peer, const void* data, std::size_t bytes) {
    const auto& self = *static_cast<ThreadNetwork*>(user);
    const std::lock_guard lock(self.shared.mutex);
    const auto* first = static_cast<const std::byte*>(data);
    self.shared.queues[{self.rank, peer}].emplace_back(first, first + bytes);
    self.shared.changed.notify_all();
    return --self.shared.sends_until_failure > 0 ? 0 : 1;
  }
  static int receive(void* user, int peer, void* data, std::size_t bytes) {
    const auto& self = *static_cast<ThreadNetwork*>(user);
    std::unique_lock lock(self.shared.mutex);
    auto& queue = self.shared.queues[{peer, self.rank}];
    self.shared.changed.wait(lock, [&] { return self.shared.sends_until_failure <= 0 || !queue.empty(); });
    if (self.shared.sends_until_failure <= 0) return 1;
    EXPECT_EQ(queue.front().size(), bytes);
    std::memcpy(data, queue.front().data(), bytes);
    queue.pop_front();
    return 0;
  }
  static int abort(void* user) {
    MessageQueues& all = static_cast<ThreadNetwork*>(user)->shared;
    const std::lock_guard lock(all.mutex);
    all.sends_until_failure = 0;
    all.changed.notify_all();
    return 0;
  }

  MessageQueues& shared;
  int rank, size;
};

// Calls `body(rank, session)` on three threads, whose sessions are connected through `queues`.
template <class Body>
void on_three_ranks(MessageQueues& queues, const char* method, const Body& body) {
  std::vector<std::jthread> threads;
  for (int rank = 0; rank < 3; ++rank) {
    threads.emplace_back([&, rank] {
      ThreadNetwork network{queues, rank, 3};
      CapiRank run(method);
      EXPECT_EQ(network.attach(run.session), TACIT_OK);
      body(static_cast<std::size_t>(rank), run);
    });
  }
}

TEST(NetworkCallbacks, TrainOneModelTowardTheMeanOfTheTargets) {
  const char* lookahead =
      "custom(schedule=every(1), global_codec=sparse(density=1), delay=1, delay_correction=lookahead)";
  for (const char* method :
       {"gossip-pga", "local", "adpsgd", "bf16", "int8", "sgp-push", lookahead, "auto"}) {
    MessageQueues queues;
    std::array<CapiRank::Vector, 3> models{};
    on_three_ranks(queues, method, [&](std::size_t rank, CapiRank& run) {
      EXPECT_EQ(run.train(), TACIT_OK) << tacit_last_error();
      models[rank] = run.model;
    });
    EXPECT_TRUE(models[0] == models[1] && models[0] == models[2]) << method;
    if (method == std::string_view("auto")) continue;  // its progress in 30 steps depends on the clock
    EXPECT_NEAR(models[0][0], 2, 0.6) << method;
  }
}

TEST(NetworkCallbacks, DeclaredWeightDecayIsNotScaled) {
  const char* method =
      "custom(schedule=every(1), global_codec=sparse(density=1), delay=1, delay_correction=lookahead, "
      "rescale=adaptive)";
  constexpr int steps = 100;
  constexpr double lr = 0.1, decay = 0.1;
  MessageQueues queues;
  on_three_ranks(queues, method, [&](std::size_t rank, CapiRank& run) {
    run.model.fill(1);
    ASSERT_EQ(tacit_set(run.session, "adaptive_optimizer", "1"), TACIT_OK);
    ASSERT_EQ(tacit_start(run.session), TACIT_OK) << tacit_last_error();
    EXPECT_EQ(tacit_set_weight_decay(run.session, &decay, 0), TACIT_ERROR_INVALID_ARGUMENT);
    ASSERT_EQ(tacit_set_weight_decay(run.session, &decay, 1), TACIT_OK);
    std::mt19937 noise(rank);
    for (int step = 0; step < steps; ++step) {
      tacit_begin_step(run.session, 1, lr, 1);
      for (float& weight : run.model) weight *= static_cast<float>(1 - lr * decay);
      for (float& weight : std::span(run.model).subspan(1)) weight += noise() % 2 == 0 ? 0.02F : -0.02F;
      ASSERT_EQ(tacit_end_step(run.session), TACIT_OK) << tacit_last_error();
    }
    ASSERT_EQ(tacit_end(run.session), TACIT_OK);
    EXPECT_NEAR(-std::log(run.model[0]) / (steps * lr), decay, 0.03 * decay);
  });
}

TEST(NetworkCallbacks, FailureAtAnyPointEndsTheRunOnAllRanks) {
  for (long sends = 1; sends < 400; sends += 13) {
    MessageQueues queues;
    queues.sends_until_failure = sends;
    on_three_ranks(queues, "topk",
                   [](auto, CapiRank& run) { EXPECT_EQ(run.train(), TACIT_ERROR_PEER_LOST); });
  }
}

TEST(NetworkCallbacks, RankThatClosesEarlyIsNamed) {
  MessageQueues queues;
  on_three_ranks(queues, "parallel", [](std::size_t rank, CapiRank& run) {
    if (tacit_start(run.session) == TACIT_OK && run.step(rank == 1 ? 3 : 9) == TACIT_OK) {
      EXPECT_EQ(rank, 1U);
    } else {
      EXPECT_NE(std::strstr(tacit_last_error(), "rank 1 exited"), nullptr) << tacit_last_error();
    }
  });
}

TEST(NetworkCallbacks, StartTimesOutAndAbortsIfAPeerNeverAnswers) {
  MessageQueues queues;
  ThreadNetwork network{queues, 0, 2};
  const CapiRank run("parallel");
  ASSERT_EQ(network.attach(run.session), TACIT_OK);
  ASSERT_EQ(tacit_set(run.session, "timeout_s", "0.2"), TACIT_OK);
  EXPECT_EQ(tacit_start(run.session), TACIT_ERROR_TIMEOUT);
}

TEST(NetworkCallbacks, MustNotBeNull) {
  const CapiRank run("parallel");
  const tacit_network network{sizeof(network), nullptr, 0, 1, nullptr, nullptr, nullptr};
  ASSERT_EQ(tacit_set_network(run.session, &network), TACIT_OK);
  EXPECT_EQ(tacit_start(run.session), TACIT_ERROR_INVALID_ARGUMENT);
}

TEST(StorageCallbacks, FailureIsReportedAsACallbackError) {
  const auto failing = [](void*, const tacit_range*, const tacit_buffer*) { return 1; };
  const tacit_storage storage{
      sizeof(tacit_storage), nullptr, failing, failing, nullptr, nullptr, nullptr, nullptr};
  CapiRank run("parallel");
  ASSERT_EQ(tacit_set_storage(run.session, &storage), TACIT_OK);
  EXPECT_EQ(run.train(), TACIT_ERROR_CALLBACK);
  EXPECT_STREQ(tacit_last_error(), "tacit_storage.read failed for the parameters");
}

TEST(CapiSteps, AcceptAZeroLearningRateAndReportStatsDuringAnAsyncEnd) {
  MessageQueues queues;
  ThreadNetwork network{queues, 0, 1};
  const CapiRank run("custom");
  ASSERT_EQ(network.attach(run.session), TACIT_OK);
  ASSERT_EQ(tacit_set(run.session, "log_every", "1"), TACIT_OK);
  ASSERT_EQ(tacit_start(run.session), TACIT_OK) << tacit_last_error();
  EXPECT_EQ(tacit_begin_step(run.session, 1, 0.1, 0), TACIT_UPDATE_SKIP);
  for (int step = 0; step < 30; ++step) {
    ASSERT_EQ(tacit_begin_step(run.session, 1, 0, 1), TACIT_UPDATE_APPLY);
    ASSERT_EQ(tacit_end_step_async(run.session), TACIT_OK);
    const char* json = nullptr;
    ASSERT_EQ(tacit_stats(run.session, &json), TACIT_OK);
    EXPECT_NE(std::strstr(json, "\"warnings\""), nullptr);
    ASSERT_EQ(tacit_end_step(run.session), TACIT_OK);
  }
  EXPECT_EQ(tacit_end(run.session), TACIT_OK) << tacit_last_error();
}

}  // namespace
}  // namespace tacit::test::callbacks_test
