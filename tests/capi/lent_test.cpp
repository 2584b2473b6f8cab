// Programs that bring a device and a network of their own, through the C face.
#include <gtest/gtest.h>

#include <algorithm>
#include <array>
#include <condition_variable>
#include <cstring>
#include <deque>
#include <map>
#include <mutex>
#include <thread>

#include "protected_ops.h"
#include "tacit/device.h"

namespace tacit::test::lent_test {
namespace {

constexpr int ranks = 3, steps = 30;
constexpr std::size_t numbers = 50;

using Bytes = std::vector<std::byte>;

// Memory of which a program offers no more than it has to.
class Device {
 public:
  explicit Device(const Ops& where) : ops(where) {}
  tacit_device face() {
    tacit_device face{};
    face.bytes = offsetof(tacit_device, combine);  // as a program says that knew no more functions
    face.user = this;
    face.make = [](void* me, std::size_t size) { return static_cast<Device*>(me)->make(size); };
    face.drop = [](void* me, float* made) { static_cast<Device*>(me)->made_.erase(made); };
    face.read = [](void* me, const tacit_lane* from, float* to) {
      static_cast<Device*>(me)->ops.read({from->at, from->size}, {to, from->size});
      return 0;
    };
    face.write = [](void* me, const float* from, const tacit_lane* to) {
      static_cast<Device*>(me)->ops.write({from, to->size}, {to->at, to->size});
      return 0;
    };
    return face;
  }

  [[nodiscard]] bool lends() const { return !made_.empty(); }

  const Ops& ops;

 private:
  float* make(std::size_t size) {
    auto memory = ops.make(size * sizeof(float));
    auto* at = reinterpret_cast<float*>(memory.get());
    made_[at] = std::move(memory);
    return at;
  }

  std::map<float*, std::shared_ptr<std::byte>> made_;
};

// Letters between threads: from whom, to whom, under which number.
struct Office {
  std::mutex mutex;
  std::condition_variable changed;
  std::map<std::array<int, 3>, std::deque<Bytes>> boxes;
  bool closed = false;  // nothing comes any more
};

class Clerk {
 public:
  Clerk(Office& office, const Ops& ops, int rank, int size)
      : office_(office), ops_(ops), rank_(rank), size_(size) {}

  tacit_network face() {
    return {sizeof(tacit_network),
            this,
            rank_,
            size_,
            [](void* me, int number, const tacit_letter* sent, std::size_t sent_count,
               const tacit_letter* received, std::size_t received_count) {
              static_cast<Clerk*>(me)->post(number, {sent, sent_count}, {received, received_count});
              return 0;
            },
            [](void* me, int number) { return static_cast<Clerk*>(me)->wait(number); },
            nullptr,
            nullptr,
            nullptr};
  }
  int patience = -1;                                // waits until one fails
  std::vector<std::pair<const void*, Bytes>> said;  // where it lay, and what it was, of what was posted last

 private:
  void post(int number, std::span<const tacit_letter> sent, std::span<const tacit_letter> received) {
    const std::lock_guard lock(office_.mutex);
    said.clear();
    for (const tacit_letter& letter : sent) {
      const auto* data = static_cast<const std::byte*>(letter.data);
      Bytes bytes(data, data + letter.size);
      said.emplace_back(data, bytes);
      if (letter.lane.size > 0) {
        bytes.resize(letter.lane.size * sizeof(float));
        ops_.read({letter.lane.at, letter.lane.size},
                  {reinterpret_cast<float*>(bytes.data()), letter.lane.size});
      }
      office_.boxes[{rank_, letter.peer, number}].push_back(std::move(bytes));
    }
    awaited_[number].assign(received.begin(), received.end());
    office_.changed.notify_all();
  }
  int wait(int number) {
    std::unique_lock lock(office_.mutex);
    if (patience-- == 0) office_.closed = true;
    for (const tacit_letter& letter : awaited_[number]) {
      auto& box = office_.boxes[{letter.peer, rank_, number}];
      office_.changed.wait(lock, [&] { return office_.closed || !box.empty(); });
      if (office_.closed) break;
      const Bytes& bytes = box.front();
      if (letter.lane.size > 0) {
        ops_.write({reinterpret_cast<const float*>(bytes.data()), letter.lane.size},
                   {letter.lane.at, letter.lane.size});
      } else {
        std::copy(bytes.begin(), bytes.end(), static_cast<std::byte*>(letter.data));
      }
      box.pop_front();
    }
    if (office_.closed) office_.changed.notify_all();
    return office_.closed ? 1 : 0;
  }

  Office& office_;
  const Ops& ops_;
  const int rank_, size_;
  std::map<int, std::vector<tacit_letter>> awaited_;
};

using Model = std::array<float, numbers>;

// Each rank pulls the model to a target of its own.
int train(tacit_session* run, int rank, Model& x) {
  Model gradient{};
  const tacit_tensor model{"x", x.data(), 5, numbers / 5, TACIT_FLOAT32};
  const tacit_tensor slope{"x", gradient.data(), 5, numbers / 5, TACIT_FLOAT32};
  tacit_bind(run, TACIT_PARAMETERS, 0, &model, 1);
  tacit_bind(run, TACIT_GRADIENTS, 0, &slope, 1);
  if (tacit_set(run, "steps", "30") != 0 || tacit_start(run) != 0) return -1;
  for (int step = 0; step < steps; ++step) {
    for (std::size_t k = 0; k < numbers; ++k) {
      gradient[k] = x[k] - static_cast<float>(rank + 1) / static_cast<float>(k + 1);
    }
    const int begun = tacit_begin_step(run, 1, 0.1);
    if (begun < 0) return begun;
    for (std::size_t k = 0; k < numbers && begun == 1; ++k) x[k] -= 0.1F * gradient[k];
    if (begun == 1 && tacit_end_step(run) != 0) return -1;
  }
  return tacit_end(run);
}

std::array<Model, ranks> ends_of(const char* recipe, bool on_device) {
  const ProtectedOps protected_ops;
  const Ops& ops = on_device ? static_cast<const Ops&>(protected_ops) : host_ops();
  std::array<Model, ranks> models{};
  Office office;
  std::vector<std::thread> threads;
  for (int rank = 0; rank < ranks; ++rank) {
    threads.emplace_back([&, rank] {
      Device device(ops);
      Clerk clerk(office, ops, rank, ranks);
      const tacit_network network = clerk.face();
      const tacit_device face = device.face();
      tacit_session* run = tacit_open(recipe);
      EXPECT_EQ(tacit_lend_network(run, &network, on_device ? &face : nullptr), 0) << tacit_error();
      EXPECT_EQ(train(run, rank, models[static_cast<std::size_t>(rank)]), 0) << tacit_error();
      tacit_close(run);
    });
  }
  for (std::thread& thread : threads) thread.join();
  return models;
}

// The host does on copies what the device does not offer.
TEST(LentDevices, GiveTheBitsOfTheHost) {
  for (const char* recipe : {"gossip-pga", "slowmo", "adpsgd", "bf16", "topk", "sgp-push"}) {
    const auto models = ends_of(recipe, false);
    EXPECT_EQ(ends_of(recipe, true), models) << recipe;
    EXPECT_NE(models[0], Model{}) << recipe;
  }
}

TEST(LentNetworks, EndTheRunWhereTheyFail) {
  Office office;
  Clerk clerk(office, host_ops(), 0, 1);
  clerk.patience = 20;
  Device device(host_ops());
  const tacit_network network = clerk.face();
  const tacit_device face = device.face();
  tacit_session* run = tacit_open("parallel");
  ASSERT_EQ(tacit_lend_network(run, &network, &face), 0);
  Model model{};
  EXPECT_EQ(train(run, 0, model), -1);
  EXPECT_STREQ(tacit_error(), "the caller's network has failed while waiting for messages");
  EXPECT_TRUE(device.lends()) << "letters may still travel from there";
  tacit_close(run);
  EXPECT_FALSE(device.lends());
}

// What is under way to ranks that live travels on.
TEST(LentNetworks, MayStillReadWhatWasSaidWhenTheyHaveFailed) {
  for (int patience = 20; patience < 24; ++patience) {
    Office office;
    std::vector<std::thread> threads;
    for (int rank = 0; rank < 2; ++rank) {
      threads.emplace_back([&, rank] {
        Clerk clerk(office, host_ops(), rank, 2);
        clerk.patience = rank == 0 ? patience : -1;
        const tacit_network network = clerk.face();
        tacit_session* run = tacit_open("topk");
        EXPECT_EQ(tacit_lend_network(run, &network, nullptr), 0);
        Model model{};
        EXPECT_EQ(train(run, rank, model), -1);
        for (const auto& [at, bytes] : clerk.said) EXPECT_EQ(std::memcmp(at, bytes.data(), bytes.size()), 0);
        tacit_close(run);
      });
    }
    for (std::thread& thread : threads) thread.join();
  }
}

// A program alone, whose run goes on while it does something else.
TEST(Programs, MayTakeAStepAtARateOfZeroAndAskForNewsWhileItIsLeft) {
  Office office;
  Clerk clerk(office, host_ops(), 0, 1);
  const tacit_network network = clerk.face();
  tacit_session* run = tacit_open("topology = \"none\"");
  Model x{};
  const tacit_tensor model{"x", x.data(), 1, numbers, TACIT_FLOAT32};
  ASSERT_EQ(tacit_lend_network(run, &network, nullptr), 0);
  ASSERT_EQ(tacit_bind(run, TACIT_PARAMETERS, 0, &model, 1), 0);
  ASSERT_EQ(tacit_set(run, "sample", "1"), 0);
  ASSERT_EQ(tacit_start(run), 0) << tacit_error();
  EXPECT_EQ(tacit_begin_step(run, 1, 0), 0);
  for (int step = 0; step < steps; ++step) {
    ASSERT_EQ(tacit_begin_step_if(run, 1, 0, 1), 1);
    ASSERT_EQ(tacit_leave_step(run), 0);
    EXPECT_NE(std::string(tacit_news(run)).find("\"warnings\""), std::string::npos);
    ASSERT_EQ(tacit_end_step(run), 0);
  }
  EXPECT_EQ(tacit_end(run), 0) << tacit_error();
  tacit_close(run);
}

TEST(LentNetworks, AreRefusedWithoutTheirFunctions) {
  tacit_session* run = tacit_open("parallel");
  tacit_network network{sizeof(tacit_network), nullptr, 0, 1, nullptr, nullptr, nullptr, nullptr, nullptr};
  EXPECT_EQ(tacit_lend_network(run, &network, nullptr), -1);
  EXPECT_STREQ(tacit_error(), "network: `post` and `wait` must be set");
  tacit_close(run);
}

}  // namespace
}  // namespace tacit::test::lent_test
