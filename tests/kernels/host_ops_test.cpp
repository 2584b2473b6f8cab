#include <gtest/gtest.h>

#include <cstdint>
#include <vector>

#include "base/key.h"
#include "every_target.h"
#include "kernels/ops.h"

namespace tacit::host_ops_test {
namespace {

std::vector<std::vector<float>> random_vectors(std::size_t buffers, std::size_t size) {
  std::vector<std::vector<float>> result(buffers, std::vector<float>(size));
  for (std::size_t buffer = 0; buffer < buffers; ++buffer) {
    for (std::size_t i = 0; i < size; ++i) result[buffer][i] = float(Key{buffer}.normal(i));
  }
  return result;
}

std::vector<Buffer> buffers_of(std::vector<std::vector<float>>& vectors) {
  std::vector<Buffer> buffers;
  for (auto& vector : vectors) buffers.push_back({vector.data(), vector.size()});
  return buffers;
}

std::vector<float> mean_of(const std::vector<std::vector<float>>& vectors) {
  std::vector<float> mean = vectors.front();
  for (std::size_t i = 0; i < mean.size(); ++i) {
    for (std::size_t buffer = 1; buffer < vectors.size(); ++buffer) mean[i] += vectors[buffer][i];
    mean[i] /= float(vectors.size());
  }
  return mean;
}

TEST(HostOps, MeanAddsInOrderAndDividesOnceInPlace) {
  for (const std::size_t count : {1, 2, 5}) {
    for (const std::size_t size : {1, 17, 2048, 5000}) {
      auto vectors = random_vectors(count, size);
      const std::vector<float> want = mean_of(vectors);
      const auto buffers = buffers_of(vectors);
      ops::mean(buffers, buffers);
      for (const auto& vector : vectors) EXPECT_EQ(vector, want);
    }
  }
}

TEST(HostOps, MeanOfSubsetCanBeWrittenToAllBuffers) {
  auto vectors = random_vectors(5, 3000);
  const std::vector<float> want = mean_of({vectors[1], vectors[3]});
  const auto buffers = buffers_of(vectors);
  const Buffer inputs[] = {buffers[1], buffers[3]};
  ops::mean(inputs, buffers);
  for (const auto& vector : vectors) EXPECT_EQ(vector, want);
}

TEST(HostOps, MeanDoesNotModifyInputs) {
  auto vectors = random_vectors(3, 100);
  const auto before = vectors;
  std::vector<float> out(100);
  const Buffer outputs[] = {{out.data(), out.size()}};
  ops::mean(buffers_of(vectors), outputs);
  EXPECT_EQ(out, mean_of(before));
  EXPECT_EQ(vectors, before);
}

TEST(HostOps, AllocatesZeroedAlignedMemory) {
  for (const std::size_t bytes : {std::size_t{0}, std::size_t{4}, std::size_t{5000}, std::size_t{3} << 20}) {
    const auto memory = ops::allocate(bytes);
    EXPECT_EQ(reinterpret_cast<std::uintptr_t>(memory.get()) % 64, 0u);
    for (std::size_t i = 0; i < bytes; ++i) ASSERT_EQ(memory.get()[i], std::byte{0});
  }
}

TEST(HostOps, ReadWriteCopyAndFillPreserveValues) {
  std::vector<float> from = random_vectors(1, 100).front(), a(100), b(100), to(100);
  const Buffer first{a.data(), a.size()}, second{b.data(), b.size()};
  ops::write(from, first);
  ops::copy(first, second);
  ops::copy(second, buffer_of(to));
  EXPECT_EQ(to, from);
  EXPECT_EQ(second.span().data(), b.data());
  ops::fill(second, 2.5f);
  EXPECT_EQ(b, std::vector<float>(100, 2.5f));
  EXPECT_EQ(ops::squared_distance(first, first), 0);
}

}  // namespace
}  // namespace tacit::host_ops_test
