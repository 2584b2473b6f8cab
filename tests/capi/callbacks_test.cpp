// Tests of the C API with a device, storage and network supplied by the caller.
#include <gtest/gtest.h>

#include <algorithm>
#include <array>
#include <condition_variable>
#include <cstring>
#include <deque>
#include <map>
#include <mutex>
#include <thread>

#include "capi/rank.h"
#include "protected_ops.h"
#include "tacit/device.h"

namespace tacit::test::callbacks_test {
namespace {

using Bytes = std::vector<std::byte>;

// A device with only the required callbacks.
class MinimalDevice {
 public:
  explicit MinimalDevice(const Ops& ops) : ops_(ops) {}

  tacit_device callbacks() {
    tacit_device device{};
    device.struct_size = offsetof(tacit_device, combine);  // as if compiled against a shorter struct
    device.user = this;
    device.allocate = [](void* user, std::size_t size) { return self(user).allocate(size); };
    device.deallocate = [](void* user, float* data) { self(user).allocations_.erase(data); };
    device.copy_to_host = [](void* user, const tacit_buffer* from, float* to) {
      self(user).ops_.read({from->data, from->size}, {to, from->size});
      return 0;
    };
    device.copy_from_host = [](void* user, const float* from, const tacit_buffer* to) {
      self(user).ops_.write({from, to->size}, {to->data, to->size});
      return 0;
    };
    return device;
  }
  [[nodiscard]] bool has_allocations() const { return !allocations_.empty(); }

 private:
  static MinimalDevice& self(void* user) { return *static_cast<MinimalDevice*>(user); }
  float* allocate(std::size_t size) {
    auto memory = ops_.allocate(size * sizeof(float));
    auto* data = reinterpret_cast<float*>(memory.get());
    allocations_[data] = std::move(memory);
    return data;
  }

  const Ops& ops_;
  std::map<float*, std::shared_ptr<std::byte>> allocations_;
};

// The messages in transit between threads.
struct MessageQueues {
  std::mutex mutex;
  std::condition_variable changed;
  std::map<std::array<int, 3>, std::deque<Bytes>> queues;  // by sender, receiver and id
  bool failed = false;
};

// One rank's tacit_network over MessageQueues.
class ThreadNetwork {
 public:
  ThreadNetwork(MessageQueues& shared, const Ops& ops, int rank, int size)
      : shared_(shared), ops_(ops), rank_(rank), size_(size) {}

  int attach(tacit_session* session, const tacit_device* device = nullptr) {
    tacit_network network{};
    network.struct_size = sizeof network;
    network.user = this;
    network.rank = rank_;
    network.size = size_;
    network.post = [](void* user, int id, const tacit_message* sends, std::size_t send_count,
                      const tacit_message* receives, std::size_t receive_count) {
      static_cast<ThreadNetwork*>(user)->post(id, {sends, send_count}, {receives, receive_count});
      return 0;
    };
    network.wait = [](void* user, int id) { return static_cast<ThreadNetwork*>(user)->wait(id); };
    return tacit_set_network(session, &network, device);
  }

  int waits_until_failure = -1;
  int failure = 1;                                        // the result of a failed `wait`
  std::vector<std::pair<const void*, Bytes>> last_sends;  // addresses and contents

 private:
  void post(int id, std::span<const tacit_message> sends, std::span<const tacit_message> receives) {
    const std::lock_guard lock(shared_.mutex);
    last_sends.clear();
    for (const tacit_message& message : sends) {
      const auto* data = static_cast<const std::byte*>(message.data);
      Bytes bytes(data, data + message.size);
      last_sends.emplace_back(data, bytes);
      if (const auto [elements, size] = message.buffer; size > 0) {
        bytes.resize(size * sizeof(float));
        ops_.read({elements, size}, {reinterpret_cast<float*>(bytes.data()), size});
      }
      shared_.queues[{rank_, message.peer, id}].push_back(std::move(bytes));
    }
    receives_[id].assign(receives.begin(), receives.end());
    shared_.changed.notify_all();
  }
  int wait(int id) {
    std::unique_lock lock(shared_.mutex);
    if (waits_until_failure-- == 0) shared_.failed = true;
    for (const tacit_message& message : receives_[id]) {
      auto& queue = shared_.queues[{message.peer, rank_, id}];
      shared_.changed.wait(lock, [&] { return shared_.failed || !queue.empty(); });
      if (shared_.failed) break;
      const Bytes& bytes = queue.front();
      if (const auto [elements, size] = message.buffer; size > 0) {
        ops_.write({reinterpret_cast<const float*>(bytes.data()), size}, {elements, size});
      } else {
        std::copy(bytes.begin(), bytes.end(), static_cast<std::byte*>(message.data));
      }
      queue.pop_front();
    }
    if (shared_.failed) shared_.changed.notify_all();
    return shared_.failed ? failure : 0;
  }

  MessageQueues& shared_;
  const Ops& ops_;
  const int rank_, size_;
  std::map<int, std::vector<tacit_message>> receives_;
};

std::array<CapiRank::Vector, 3> final_models(const char* method, bool on_device) {
  const ProtectedOps protected_ops;
  const Ops& ops = on_device ? static_cast<const Ops&>(protected_ops) : host_ops();
  std::array<CapiRank::Vector, 3> models{};
  MessageQueues queues;
  std::vector<std::thread> threads;
  for (int rank = 0; rank < 3; ++rank) {
    threads.emplace_back([&, rank] {
      MinimalDevice device(ops);
      ThreadNetwork network(queues, ops, rank, 3);
      const tacit_device callbacks = device.callbacks();
      CapiRank run(method);
      EXPECT_EQ(network.attach(run.session, on_device ? &callbacks : nullptr), TACIT_OK);
      EXPECT_EQ(run.train(), TACIT_OK) << tacit_last_error();
      models[static_cast<std::size_t>(rank)] = run.model;
    });
  }
  for (std::thread& thread : threads) thread.join();
  return models;
}

TEST(DeviceCallbacks, MatchTheHostBitwise) {
  for (const char* method : {"gossip-pga", "slowmo", "adpsgd", "bf16", "topk", "sgp-push"}) {
    const auto models = final_models(method, false);
    EXPECT_EQ(final_models(method, true), models) << method;
    EXPECT_NE(models[0], CapiRank::Vector{}) << method;
  }
}

TEST(DeviceCallbacks, FailureIsReportedAsACallbackError) {
  MessageQueues queues;
  ThreadNetwork network(queues, host_ops(), 0, 1);
  MinimalDevice device(host_ops());
  tacit_device callbacks = device.callbacks();
  callbacks.copy_from_host = [](void*, const float*, const tacit_buffer*) { return 7; };
  CapiRank run("parallel");
  ASSERT_EQ(network.attach(run.session, &callbacks), TACIT_OK);
  EXPECT_EQ(run.train(), TACIT_ERROR_CALLBACK);
  EXPECT_STREQ(tacit_last_error(), "tacit_device.copy_from_host returned error 7");
}

TEST(StorageCallbacks, FailureIsReportedAsACallbackError) {
  MessageQueues queues;
  ThreadNetwork network(queues, host_ops(), 0, 1);
  const auto failing = [](void*, const tacit_range*, const tacit_buffer*) { return 1; };
  const tacit_storage storage{sizeof(tacit_storage), nullptr, failing, failing, nullptr, nullptr, nullptr};
  CapiRank run("parallel");
  ASSERT_EQ(network.attach(run.session), TACIT_OK);
  ASSERT_EQ(tacit_set_storage(run.session, &storage), TACIT_OK);
  EXPECT_EQ(run.train(), TACIT_ERROR_CALLBACK);
  EXPECT_STREQ(tacit_last_error(), "tacit_storage.read failed for the parameters");
}

TEST(NetworkCallbacks, FailureKeepsDeviceBuffersUntilClose) {
  MessageQueues queues;
  ThreadNetwork network(queues, host_ops(), 0, 1);
  network.waits_until_failure = 20;
  MinimalDevice device(host_ops());
  const tacit_device callbacks = device.callbacks();
  {
    CapiRank run("parallel");
    ASSERT_EQ(network.attach(run.session, &callbacks), TACIT_OK);
    EXPECT_EQ(run.train(), TACIT_ERROR_CALLBACK);
    EXPECT_STREQ(tacit_last_error(), "tacit_network.wait returned error 1");
    EXPECT_TRUE(device.has_allocations()) << "messages may still be in flight";
  }
  EXPECT_FALSE(device.has_allocations());
}

TEST(NetworkCallbacks, MayReturnTheCauseOfAFailure) {
  for (const int status : {TACIT_ERROR_TIMEOUT, TACIT_ERROR_PEER_LOST, TACIT_ERROR_INTERRUPTED}) {
    MessageQueues queues;
    ThreadNetwork network(queues, host_ops(), 0, 1);
    network.waits_until_failure = 20;
    network.failure = status;
    CapiRank run("parallel");
    ASSERT_EQ(network.attach(run.session), TACIT_OK);
    EXPECT_EQ(run.train(), status);
  }
}

// Messages to surviving ranks may still be in flight.
TEST(NetworkCallbacks, MayReadPostedMessagesAfterAFailure) {
  for (int waits = 20; waits < 24; ++waits) {
    MessageQueues queues;
    std::vector<std::thread> threads;
    for (int rank = 0; rank < 2; ++rank) {
      threads.emplace_back([&, rank] {
        ThreadNetwork network(queues, host_ops(), rank, 2);
        network.waits_until_failure = rank == 0 ? waits : -1;
        CapiRank run("topk");
        EXPECT_EQ(network.attach(run.session), TACIT_OK);
        EXPECT_EQ(run.train(), TACIT_ERROR_CALLBACK);
        for (const auto& [data, bytes] : network.last_sends)
          EXPECT_EQ(std::memcmp(data, bytes.data(), bytes.size()), 0);
      });
    }
    for (std::thread& thread : threads) thread.join();
  }
}

TEST(NetworkCallbacks, RejectNullPostAndWait) {
  const CapiRank run("parallel");
  const tacit_network network{sizeof(network), nullptr, 0,       1,       nullptr, nullptr,
                              nullptr,         nullptr, nullptr, nullptr, nullptr};
  EXPECT_EQ(tacit_set_network(run.session, &network, nullptr), TACIT_ERROR_INVALID_ARGUMENT);
}

TEST(CapiSteps, AcceptAZeroLearningRateAndReportStatsDuringAnAsyncEnd) {
  MessageQueues queues;
  ThreadNetwork network(queues, host_ops(), 0, 1);
  const CapiRank run("topology = \"none\"");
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
