#include "bench/probe.h"

#include <sched.h>

#include <atomic>
#include <barrier>
#include <cstdint>
#include <cstring>
#include <thread>
#include <vector>

#include "base/system.h"

namespace tacit::bench {
namespace {

constexpr std::size_t huge_page = std::size_t{1} << 21;
constexpr std::size_t accumulators = 64;
constexpr int passes = 20;

std::atomic<std::uint64_t> sink;

// Sums integers because float additions cannot be reordered and would be latency bound.
void read(const float* from, std::size_t count) {
  std::uint32_t sums[accumulators] = {};
  for (std::size_t i = 0; i + accumulators <= count; i += accumulators) {
    std::uint32_t words[accumulators];
    std::memcpy(words, from + i, sizeof words);
    for (std::size_t k = 0; k < accumulators; ++k) sums[k] += words[k];
  }
  std::uint64_t total = 0;
  for (const std::uint32_t sum : sums) total += sum;
  sink.fetch_add(total, std::memory_order_relaxed);
}

// Adds a constant to prevent a call to memcpy, which the code under test cannot use either.
void copy(const float* from, float* to, std::size_t count) {
  for (std::size_t i = 0; i < count; ++i) to[i] = from[i] + 1.0F;
}

void update(float* buffer, std::size_t count) {
  for (std::size_t i = 0; i < count; ++i) buffer[i] += 1.0F;
}

int cores() {
  return static_cast<int>(std::max(1U, std::thread::hardware_concurrency()));
}

void set_affinity(int first, int last) {
  cpu_set_t allowed;
  CPU_ZERO(&allowed);
  for (int core = first; core < last; ++core) CPU_SET(static_cast<unsigned>(core), &allowed);
  sched_setaffinity(0, sizeof allowed, &allowed);
}

}  // namespace

ScopedAffinity::ScopedAffinity(int count) {
  set_affinity(std::max(0, cores() - count), cores());
}

ScopedAffinity::~ScopedAffinity() {
  set_affinity(0, cores());
}

HugePages::HugePages(std::size_t bytes) : bytes_(bytes) {
  const std::size_t rounded = (bytes + huge_page - 1) / huge_page * huge_page;
  memory_ = allocate(rounded);
  std::memset(memory_.get(), 0, rounded);
}

BandwidthProbe::BandwidthProbe(std::size_t bytes, int threads)
    : threads_(threads), first_(bytes), second_(bytes) {}

template <class Pass>
double BandwidthProbe::timed(Pass pass) {
  std::barrier barrier(threads_ + 1);
  std::vector<std::jthread> threads;
  const std::size_t count = first_.floats().size();
  for (int t = 0; t < threads_; ++t) {
    const std::size_t begin = count * static_cast<std::size_t>(t) / static_cast<std::size_t>(threads_);
    const std::size_t end = count * static_cast<std::size_t>(t + 1) / static_cast<std::size_t>(threads_);
    threads.emplace_back([&barrier, pass, begin, end] {
      barrier.arrive_and_wait();
      for (int k = 0; k < passes; ++k) pass(begin, end - begin);
      barrier.arrive_and_wait();
    });
  }
  barrier.arrive_and_wait();
  const double start = monotonic_seconds();
  barrier.arrive_and_wait();
  return (monotonic_seconds() - start) / passes;
}

double BandwidthProbe::read_s() {
  return timed(
      [from = first_.floats().data()](std::size_t at, std::size_t count) { read(from + at, count); });
}

double BandwidthProbe::copy_s() {
  return timed([from = first_.floats().data(), to = second_.floats().data()](
                   std::size_t at, std::size_t count) { copy(from + at, to + at, count); });
}

double BandwidthProbe::update_two_s() {
  return timed([a = first_.floats().data(), b = second_.floats().data()](std::size_t at, std::size_t count) {
    update(a + at, count);
    update(b + at, count);
  });
}

}  // namespace tacit::bench
