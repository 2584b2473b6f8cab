#include <sys/mman.h>

#include <algorithm>
#include <cstdlib>
#include <cstring>
#include <memory>
#include <new>

#include "kernels/float16.h"
#include "kernels/kernels.h"
#include "kernels/ops.h"

namespace tacit {
namespace {

constexpr std::size_t huge_page = std::size_t{1} << 21;

std::shared_ptr<std::byte> allocate_small(std::size_t bytes) {
  constexpr std::size_t page = 4096;
  const std::size_t padded = (std::max<std::size_t>(bytes, 1) + page - 1) / page * page;
  auto* memory = static_cast<std::byte*>(std::aligned_alloc(page, padded));
  if (memory == nullptr) throw std::bad_alloc();
  std::memset(memory, 0, padded);
  return {memory, [](std::byte* p) { std::free(p); }};
}

// Pages are allocated and zeroed on first access, so unused buffers cost no memory.
std::shared_ptr<std::byte> allocate_mapped(std::size_t bytes) {
  const std::size_t padded = (bytes + huge_page - 1) / huge_page * huge_page,
                    mapped_bytes = padded + huge_page;
  void* mapping = mmap(nullptr, mapped_bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (mapping == MAP_FAILED) throw std::bad_alloc();
  void* begin = mapping;
  std::size_t space = mapped_bytes;
  auto* memory = static_cast<std::byte*>(std::align(huge_page, padded, begin, space));
  madvise(memory, padded, MADV_HUGEPAGE);  // a hint; gives 1.7x the read bandwidth if granted
  return {memory, [mapping, mapped_bytes](std::byte*) { munmap(mapping, mapped_bytes); }};
}

class HostOps final : public Ops {
 public:
  std::shared_ptr<std::byte> allocate(std::size_t bytes) const override {
    return bytes >= huge_page ? allocate_mapped(bytes) : allocate_small(bytes);
  }

  Vec host(Buffer buffer) const override { return {buffer.data, buffer.size}; }
  void read(Buffer from, Vec to) const override { std::copy_n(from.data, from.size, to.begin()); }
  void write(ConstVec from, Buffer to) const override { std::copy(from.begin(), from.end(), to.data); }

  void copy(Buffer from, Buffer to) const override {
    assert(from.size == to.size);
    std::memmove(to.data, from.data, from.size * sizeof(float));
  }
  void fill(Buffer out, float value) const override { std::fill_n(out.data, out.size, value); }
  void round(Buffer x, DType dtype) const override { kernels::round(dtype, x.data, x.size); }
  void combine(Buffer out, std::span<const Term> terms) const override {
    assert(!terms.empty());
    kernels::combine(out.data, out.size, terms);
  }

  void mean(std::span<const Buffer> inputs, std::span<const Buffer> outputs) const override {
    constexpr std::size_t max_streams = 8;  // the number of streams that the hardware prefetcher tracks
    if (inputs.size() <= max_streams) return kernels::mean(inputs, outputs);
    constexpr std::size_t block = 2048;  // keeps the running sum in the L1 cache
    alignas(64) float sum[block];
    const std::size_t size = inputs.front().size;
    for (std::size_t begin = 0; begin < size; begin += block) {
      const std::size_t count = std::min(block, size - begin);
      std::copy_n(inputs.front().data + begin, count, sum);
      for (const Buffer& buffer : inputs.subspan(1)) kernels::add(sum, buffer.data + begin, count);
      kernels::divide(sum, count, static_cast<float>(inputs.size()));
      for (const Buffer& buffer : outputs) std::copy_n(sum, count, buffer.data + begin);
    }
  }

  double dot(Buffer a, Buffer b) const override { return kernels::dot(a.data, b.data, a.size); }
  double squared_distance(Buffer a, Buffer b) const override {
    return kernels::squared_distance(a.data, b.data, a.size);
  }
  bool all_finite(Buffer a) const override { return kernels::all_finite(a.data, a.size); }
  void second_moment(Buffer v, Buffer g, float decay) const override {
    kernels::second_moment(v.data, g.data, v.size, decay);
  }
  void adam_direction(Buffer out, Buffer m, Buffer v, AdamScale scale) const override {
    kernels::adam_direction(out.data, m.data, v.data, out.size, scale);
  }
};

}  // namespace

const Ops& host_ops() {
  static const HostOps ops;
  return ops;
}

}  // namespace tacit
