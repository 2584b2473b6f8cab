#include "forecast/mix_cost.h"

#include <fmt/core.h>

#include <algorithm>
#include <chrono>
#include <functional>
#include <memory>
#include <nlohmann/json.hpp>

#include "base/error.h"
#include "math/ops.h"
#include "session/host.h"
#include "runner/table.h"

namespace tacit {
namespace {

constexpr std::size_t probed = std::size_t{1} << 27;
constexpr int buffers_at_once = 6;
constexpr double measured_s = 0.3;  // of one measurement, about
constexpr int fewest = 5;
constexpr int mix_format = 1;

// Buffers of one piece of memory, an odd number of cache lines apart as those of a node.
class Probed {
 public:
  Probed(std::size_t bytes, int count)
      : size_(bytes / sizeof(float)),
        stride_((bytes / 64 | 1) * 64 + 64),
        memory_(host_ops().make(stride_ * static_cast<std::size_t>(count))) {
    for (int k = 0; k < count; ++k) host_ops().fill(buffer(k), static_cast<float>(k + 1));
  }

  [[nodiscard]] Buffer buffer(int k) const {
    return {reinterpret_cast<float*>(memory_.get() + stride_ * static_cast<std::size_t>(k)), size_};
  }

 private:
  std::size_t size_, stride_;
  std::shared_ptr<std::byte> memory_;
};

double seconds_of(const std::function<void()>& work) {
  const auto begin = std::chrono::steady_clock::now();
  work();
  return std::chrono::duration<double>(std::chrono::steady_clock::now() - begin).count();
}

// The median, after a first time that does not count.
double typical_seconds(const std::function<void()>& work) {
  (void)seconds_of(work);
  std::vector<double> times;
  for (double spent = 0; static_cast<int>(times.size()) < fewest || spent < measured_s;
       spent += times.back()) {
    times.push_back(seconds_of(work));
  }
  return median(std::move(times));
}

// Two vectors are read and one is written, through no code of tacit's.
double memory_bytes_per_s() {
  const Probed buffers(probed, 2);
  const Buffer sum = buffers.buffer(0), more = buffers.buffer(1);
  const double time_s = typical_seconds([&] {
    float* __restrict to = sum.at;
    const float* __restrict from = more.at;
    for (std::size_t i = 0; i < sum.size; ++i) to[i] += from[i];
  });
  return 3 * static_cast<double>(probed) / time_s;
}

MixCost cost_of_mix(const Probed& buffers, std::size_t bytes, int neighbours) {
  std::vector<Term> terms;
  for (int k = 0; k <= neighbours; ++k) {
    terms.push_back({1.0F / static_cast<float>(neighbours + 1), buffers.buffer(k)});
  }
  const double time_s = typical_seconds([&] { host_ops().combine(buffers.buffer(neighbours + 1), terms); });
  return {fmt::format("mix {}", neighbours), bytes, time_s, static_cast<double>(bytes) * (neighbours + 2), 0};
}

MixCost cost_of_mean(const Probed& buffers, std::size_t bytes, int count) {
  std::vector<Buffer> all;
  for (int k = 0; k < count; ++k) all.push_back(buffers.buffer(k));
  const double time_s = typical_seconds([&] { host_ops().mean(all, all); });
  return {fmt::format("mean {}", count), bytes, time_s, static_cast<double>(bytes) * 2 * count, 0};
}

void check(std::size_t bytes) {
  const std::size_t needed = bytes * buffers_at_once;
  if (bytes < sizeof(float)) fail("bench mix: a vector must have at least 4 bytes, got {}", bytes);
  if (needed > free_memory() / 2) {
    fail(
        "bench mix: vectors of {} bytes need {} bytes of memory, more than half of what is free; choose a "
        "smaller --size",
        bytes, needed);
  }
}

}  // namespace

MixStudy study_mixes(const std::vector<std::size_t>& sizes) {
  for (const std::size_t bytes : sizes) check(bytes);
  MixStudy study;
  study.bytes_per_s = memory_bytes_per_s();
  for (const std::size_t bytes : sizes) {
    const Probed buffers(bytes, buffers_at_once);
    for (const int neighbours : {1, 2, 4}) study.costs.push_back(cost_of_mix(buffers, bytes, neighbours));
    for (const int count : {2, 4}) study.costs.push_back(cost_of_mean(buffers, bytes, count));
  }
  for (MixCost& cost : study.costs) cost.share = cost.traffic / study.bytes_per_s / cost.time_s;
  return study;
}

nlohmann::ordered_json json_of(const MixStudy& study) {
  nlohmann::ordered_json result = {
      {"format", mix_format}, {"version", TACIT_VERSION}, {"memory_bytes_per_s", study.bytes_per_s}};
  auto costs = nlohmann::ordered_json::array();
  for (const MixCost& cost : study.costs) {
    costs.push_back({{"name", cost.name},
                     {"bytes", cost.bytes},
                     {"time_s", cost.time_s},
                     {"traffic_bytes", cost.traffic},
                     {"share_of_memory_bandwidth", cost.share}});
  }
  result["costs"] = costs;
  return result;
}

}  // namespace tacit
