#include <gtest/gtest.h>

#include <cmath>
#include <vector>

#include "algorithms/optimizer/outer_optimizer.h"
#include "all_registered.h"
#include "base/key.h"
#include "optimizers/optimizers.h"
#include "protected_ops.h"

namespace tacit::ops_test {
namespace {

Layout uneven_layout() {
  Layout layout;
  layout.add("weights", 37, 29);
  layout.add("bias", 1, 29, false);
  layout.add("last", 3, 1001);
  return layout;
}

std::vector<float> random_vector(std::uint64_t seed, std::size_t count) {
  std::vector<float> result(count);
  for (std::size_t i = 0; i < count; ++i) result[i] = float(Key{seed}.normal(i));
  return result;
}

// Consecutive zeroed buffers allocated by `ops`.
struct NodeBuffers {
  NodeBuffers(const Ops& ops, std::size_t count, std::size_t size)
      : memory(ops.allocate(count * size * sizeof(float))) {
    for (std::size_t k = 0; k < count; ++k) {
      all.push_back({reinterpret_cast<float*>(memory.get()) + k * size, size});
    }
  }
  [[nodiscard]] std::span<const Buffer> tail(std::size_t first) const {
    return std::span(all).subspan(first);
  }

  std::shared_ptr<std::byte> memory;
  std::vector<Buffer> all;
};

std::vector<float> values(const Ops& ops, Buffer buffer) {
  std::vector<float> result(buffer.size);
  ops.read(buffer, result);
  return result;
}

// Returns x after five steps, followed by the optimizer state.
std::vector<std::vector<float>> after_inner(const Ops& ops, const InnerOptimizer& inner) {
  const Layout layout = uneven_layout();
  const NodeBuffers buffers(ops, 2 + static_cast<std::size_t>(inner.num_buffers()), layout.size());
  ops.write(random_vector(1, layout.size()), buffers.all[0]);
  for (long step = 0; step < 5; ++step) {
    ops.write(random_vector(100 + static_cast<std::uint64_t>(step), layout.size()), buffers.all[1]);
    inner.step(ops, layout, {buffers.all[0], buffers.all[1], buffers.tail(2), step, inner.lr(step, 5)});
  }
  std::vector<std::vector<float>> result{values(ops, buffers.all[0])};
  for (const Buffer& buffer : buffers.tail(2)) result.push_back(values(ops, buffer));
  return result;
}

std::vector<std::vector<float>> after_outer(const Ops& ops, const OuterOptimizer& outer) {
  const std::size_t size = 4099;
  const NodeBuffers buffers(ops, 2 + static_cast<std::size_t>(outer.num_buffers), size);
  ops.write(random_vector(1, size), buffers.all[0]);
  for (std::uint64_t round = 0; round < 5; ++round) {
    ops.write(random_vector(100 + round, size), buffers.all[1]);
    outer.step(ops, {buffers.all[0], buffers.all[1], buffers.tail(2), 0.1});
  }
  std::vector<std::vector<float>> result{values(ops, buffers.all[0])};
  for (const Buffer& buffer : buffers.tail(2)) result.push_back(values(ops, buffer));
  return result;
}

TEST(Ops, InnerOptimizersRunOnDeviceMemory) {
  const ProtectedOps device;
  const auto all = all_registered(inner_optimizers(),
                                  {"sgd(momentum=0.9)", "sgd(momentum=0.9, nesterov=true, weight_decay=0.1)",
                                   "sgd(weight_decay=0.1)", "adamw(weight_decay=0)", "lamb(weight_decay=0)"});
  for (const auto& [name, inner] : all) {
    EXPECT_EQ(after_inner(device, *inner), after_inner(host_ops(), *inner)) << name;
  }
}

TEST(Ops, OuterOptimizersRunOnDeviceMemory) {
  const ProtectedOps device;
  for (const auto& [name, outer] : all_registered(outer_optimizers())) {
    EXPECT_EQ(after_outer(device, *outer), after_outer(host_ops(), *outer)) << name;
  }
}

TEST(Ops, RoundMatchesOnDeviceMemory) {
  for (const DType dtype : {DType::float32, DType::bf16, DType::fp16}) {
    std::vector<std::vector<float>> results;
    const ProtectedOps device;
    for (const Ops* ops : {&host_ops(), static_cast<const Ops*>(&device)}) {
      const NodeBuffers buffers(*ops, 1, 1000);
      ops->write(random_vector(1, 1000), buffers.all[0]);
      ops->round(buffers.all[0], dtype);
      results.push_back(values(*ops, buffers.all[0]));
    }
    EXPECT_EQ(results[0], results[1]);
    EXPECT_EQ(results[0] == random_vector(1, 1000), dtype == DType::float32);
  }
}

TEST(Ops, ProtectedBuffersAreInaccessibleToHost) {
  const ProtectedOps device;
  const NodeBuffers buffers(device, 1, 100);
  device.fill(buffers.all[0], 1);
  EXPECT_TRUE(device.host(buffers.all[0]).empty());
  EXPECT_DEATH({ *static_cast<volatile float*>(buffers.all[0].data) = 2; }, "");
  EXPECT_EQ(values(device, buffers.all[0]), std::vector<float>(100, 1.0f));
}

}  // namespace
}  // namespace tacit::ops_test
