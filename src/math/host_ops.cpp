#include <sys/mman.h>

#include <algorithm>
#include <cstdlib>
#include <cstring>
#include <memory>
#include <new>

#include "math/halves.h"
#include "math/kernels.h"
#include "math/ops.h"

namespace tacit {
namespace {

constexpr std::size_t huge_page = std::size_t{1} << 21;

std::shared_ptr<std::byte> small(std::size_t bytes) {
  constexpr std::size_t page = 4096;
  const std::size_t whole = (std::max<std::size_t>(bytes, 1) + page - 1) / page * page;
  auto* memory = static_cast<std::byte*>(std::aligned_alloc(page, whole));
  if (memory == nullptr) throw std::bad_alloc();
  std::memset(memory, 0, whole);
  return {memory, [](std::byte* p) { std::free(p); }};
}

// Pages are allocated and zeroed on first access, so unused buffers cost no memory.
std::shared_ptr<std::byte> mapped(std::size_t bytes) {
  const std::size_t whole = (bytes + huge_page - 1) / huge_page * huge_page, more = whole + huge_page;
  void* given = mmap(nullptr, more, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (given == MAP_FAILED) throw std::bad_alloc();
  void* begin = given;
  std::size_t room = more;
  auto* memory = static_cast<std::byte*>(std::align(huge_page, whole, begin, room));
  madvise(memory, whole, MADV_HUGEPAGE);  // a hint; gives 1.7x the read bandwidth if granted
  return {memory, [given, more](std::byte*) { munmap(given, more); }};
}

class HostOps final : public Ops {
 public:
  std::shared_ptr<std::byte> make(std::size_t bytes) const override {
    return bytes >= huge_page ? mapped(bytes) : small(bytes);
  }

  Vec host(Buffer buffer) const override { return {buffer.at, buffer.size}; }
  void read(Buffer from, Vec to) const override { std::copy_n(from.at, from.size, to.begin()); }
  void write(ConstVec from, Buffer to) const override { std::copy(from.begin(), from.end(), to.at); }

  void copy(Buffer from, Buffer to) const override {
    assert(from.size == to.size);
    std::memmove(to.at, from.at, from.size * sizeof(float));
  }
  void fill(Buffer out, float value) const override { std::fill_n(out.at, out.size, value); }
  void round(Buffer x, Number number) const override { kernels::round(number, x.at, x.size); }
  void combine(Buffer out, std::span<const Term> terms) const override {
    assert(!terms.empty());
    kernels::combine(out.at, out.size, terms);
  }

  void mean(std::span<const Buffer> summed, std::span<const Buffer> written) const override {
    constexpr std::size_t few = 8;  // the number of streams that the hardware prefetcher tracks
    if (summed.size() <= few) return kernels::mean(summed, written);
    constexpr std::size_t block = 2048;  // keeps the running sum in the L1 cache
    alignas(64) float sum[block];
    const std::size_t size = summed.front().size;
    for (std::size_t begin = 0; begin < size; begin += block) {
      const std::size_t count = std::min(block, size - begin);
      std::copy_n(summed.front().at + begin, count, sum);
      for (const Buffer& buffer : summed.subspan(1)) kernels::add(sum, buffer.at + begin, count);
      kernels::divide(sum, count, static_cast<float>(summed.size()));
      for (const Buffer& buffer : written) std::copy_n(sum, count, buffer.at + begin);
    }
  }

  double dot(Buffer a, Buffer b) const override { return kernels::dot(a.at, b.at, a.size); }
  double squared_distance(Buffer a, Buffer b) const override {
    return kernels::squared_distance(a.at, b.at, a.size);
  }
  bool finite(Buffer a) const override { return kernels::finite(a.at, a.size); }
  void second_moment(Buffer v, Buffer g, float decay) const override {
    kernels::second_moment(v.at, g.at, v.size, decay);
  }
  void adam_direction(Buffer out, Buffer m, Buffer v, AdamScale scale) const override {
    kernels::adam_direction(out.at, m.at, v.at, out.size, scale);
  }
};

}  // namespace

const Ops& host_ops() {
  static const HostOps ops;
  return ops;
}

}  // namespace tacit
