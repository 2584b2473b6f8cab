#include "planner/mix_cost.h"

#include <fmt/core.h>

#include <algorithm>
#include <chrono>
#include <functional>
#include <memory>
#include <nlohmann/json.hpp>

#include "base/error.h"
#include "kernels/ops.h"
#include "runner/table.h"
#include "session/host.h"

namespace tacit {
namespace {

constexpr std::size_t probe_bytes = std::size_t{1} << 27;
constexpr int buffer_count = 6;
constexpr double measurement_s = 0.3;  // approximate duration of one measurement
constexpr int min_iterations = 5;
constexpr int mix_format = 2;

// Buffers in one allocation, spaced an odd number of cache lines apart like a node's buffers.
class BufferPool {
 public:
  BufferPool(std::size_t bytes, int count)
      : size_(bytes / sizeof(float)),
        stride_((bytes / 64 | 1) * 64 + 64),
        memory_(host_ops().allocate(stride_ * static_cast<std::size_t>(count))) {
    for (int k = 0; k < count; ++k) host_ops().fill(buffer(k), static_cast<float>(k + 1));
  }

  [[nodiscard]] Buffer buffer(int k) const {
    return {reinterpret_cast<float*>(memory_.get() + stride_ * static_cast<std::size_t>(k)), size_};
  }

 private:
  std::size_t size_, stride_;
  std::shared_ptr<std::byte> memory_;
};

double time_call(const std::function<void()>& operation) {
  const auto begin = std::chrono::steady_clock::now();
  operation();
  return std::chrono::duration<double>(std::chrono::steady_clock::now() - begin).count();
}

// Returns the median time, after one warm-up call.
double median_seconds(const std::function<void()>& operation) {
  (void)time_call(operation);
  std::vector<double> times;
  for (double elapsed = 0; static_cast<int>(times.size()) < min_iterations || elapsed < measurement_s;
       elapsed += times.back()) {
    times.push_back(time_call(operation));
  }
  return median(std::move(times));
}

// Measures a plain loop that reads two vectors and writes one, independently of tacit's kernels.
double memory_bytes_per_s() {
  const BufferPool buffers(probe_bytes, 2);
  const Buffer sum = buffers.buffer(0), addend = buffers.buffer(1);
  const double time_s = median_seconds([&] {
    float* __restrict to = sum.data;
    const float* __restrict from = addend.data;
    for (std::size_t i = 0; i < sum.size; ++i) to[i] += from[i];
  });
  return 3 * static_cast<double>(probe_bytes) / time_s;
}

MixCost measure_mix(const BufferPool& buffers, std::size_t bytes, int neighbors) {
  std::vector<Term> terms;
  for (int k = 0; k <= neighbors; ++k) {
    terms.push_back({1.0F / static_cast<float>(neighbors + 1), buffers.buffer(k)});
  }
  const double time_s = median_seconds([&] { host_ops().combine(buffers.buffer(neighbors + 1), terms); });
  return {fmt::format("mix {}", neighbors), bytes, time_s, static_cast<double>(bytes) * (neighbors + 2), 0};
}

MixCost measure_mean(const BufferPool& buffers, std::size_t bytes, int count) {
  std::vector<Buffer> all;
  for (int k = 0; k < count; ++k) all.push_back(buffers.buffer(k));
  const double time_s = median_seconds([&] { host_ops().mean(all, all); });
  return {fmt::format("mean {}", count), bytes, time_s, static_cast<double>(bytes) * 2 * count, 0};
}

void check(std::size_t bytes) {
  const std::size_t needed = bytes * buffer_count;
  if (bytes < sizeof(float)) fail("bench mix: a vector must have at least 4 bytes, got {}", bytes);
  if (needed > available_memory() / 2) {
    fail(
        "bench mix: vectors of {} bytes need {} bytes, more than half of the free memory; choose a smaller "
        "--size",
        bytes, needed);
  }
}

}  // namespace

MixProfile benchmark_mixing(const std::vector<std::size_t>& sizes) {
  for (const std::size_t bytes : sizes) check(bytes);
  MixProfile profile;
  profile.bytes_per_s = memory_bytes_per_s();
  for (const std::size_t bytes : sizes) {
    const BufferPool buffers(bytes, buffer_count);
    for (const int neighbors : {1, 2, 4}) profile.costs.push_back(measure_mix(buffers, bytes, neighbors));
    for (const int count : {2, 4}) profile.costs.push_back(measure_mean(buffers, bytes, count));
  }
  for (MixCost& cost : profile.costs)
    cost.bandwidth_fraction = cost.traffic / profile.bytes_per_s / cost.time_s;
  return profile;
}

nlohmann::ordered_json json_of(const MixProfile& profile) {
  nlohmann::ordered_json result = {
      {"format", mix_format}, {"version", TACIT_VERSION}, {"memory_bytes_per_s", profile.bytes_per_s}};
  auto costs = nlohmann::ordered_json::array();
  for (const MixCost& cost : profile.costs) {
    costs.push_back({{"name", cost.name},
                     {"bytes", cost.bytes},
                     {"time_s", cost.time_s},
                     {"traffic_bytes", cost.traffic},
                     {"memory_bandwidth_fraction", cost.bandwidth_fraction}});
  }
  result["costs"] = costs;
  return result;
}

}  // namespace tacit
