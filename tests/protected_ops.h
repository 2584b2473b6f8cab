// Ops whose buffers fault when accessed outside its own methods. Code that works with it also works with
// device memory.
#pragma once

#include <sys/mman.h>
#include <unistd.h>

#include <cstdint>
#include <cstring>
#include <new>
#include <vector>

#include "kernels/ops.h"

namespace tacit {

class ProtectedOps final : public Ops {
 public:
  std::shared_ptr<std::byte> allocate(std::size_t bytes) const override {
    const std::size_t mapped_bytes = (bytes / page() + 1) * page();
    void* memory = mmap(nullptr, mapped_bytes, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (memory == MAP_FAILED) throw std::bad_alloc();
    return {static_cast<std::byte*>(memory), [mapped_bytes](std::byte* p) { munmap(p, mapped_bytes); }};
  }

  Vec host(Buffer /*buffer*/) const override { return {}; }
  void read(Buffer from, Vec to) const override {
    const ScopedAccess access({from});
    largest_transfer = std::max(largest_transfer, from.size);
    inner_.read(from, to);
  }
  void write(ConstVec from, Buffer to) const override {
    const ScopedAccess access({to});
    largest_transfer = std::max(largest_transfer, to.size);
    inner_.write(from, to);
  }
  void copy(Buffer from, Buffer to) const override {
    const ScopedAccess access({from, to});
    inner_.copy(from, to);
  }
  void fill(Buffer out, float value) const override {
    const ScopedAccess access({out});
    inner_.fill(out, value);
  }
  void round(Buffer x, DType dtype) const override {
    const ScopedAccess access({x});
    inner_.round(x, dtype);
  }
  void combine(Buffer out, std::span<const Term> terms) const override {
    std::vector<Buffer> buffers{out};
    for (const Term& term : terms) buffers.push_back(term.buffer);
    const ScopedAccess access(std::move(buffers));
    inner_.combine(out, terms);
  }
  void mean(std::span<const Buffer> summed, std::span<const Buffer> written) const override {
    std::vector<Buffer> buffers(summed.begin(), summed.end());
    buffers.insert(buffers.end(), written.begin(), written.end());
    const ScopedAccess access(std::move(buffers));
    inner_.mean(summed, written);
  }
  double dot(Buffer a, Buffer b) const override {
    const ScopedAccess access({a, b});
    return inner_.dot(a, b);
  }
  double squared_distance(Buffer a, Buffer b) const override {
    const ScopedAccess access({a, b});
    return inner_.squared_distance(a, b);
  }
  bool all_finite(Buffer a) const override {
    const ScopedAccess access({a});
    return inner_.all_finite(a);
  }
  void second_moment(Buffer v, Buffer g, float decay) const override {
    const ScopedAccess access({v, g});
    inner_.second_moment(v, g, decay);
  }
  void adam_direction(Buffer out, Buffer m, Buffer v, AdamScale scale) const override {
    const ScopedAccess access({out, m, v});
    inner_.adam_direction(out, m, v, scale);
  }

  mutable std::size_t largest_transfer = 0;  // to or from the host, in elements

 private:
  static std::size_t page() { return static_cast<std::size_t>(sysconf(_SC_PAGESIZE)); }

  // Makes the buffers' pages accessible for its lifetime.
  class ScopedAccess {
   public:
    explicit ScopedAccess(std::vector<Buffer> buffers) : buffers_(std::move(buffers)) {
      protect(PROT_READ | PROT_WRITE);
    }
    ~ScopedAccess() { protect(PROT_NONE); }
    ScopedAccess(const ScopedAccess&) = delete;
    ScopedAccess& operator=(const ScopedAccess&) = delete;

   private:
    void protect(int protection) const {
      for (const Buffer& buffer : buffers_) {
        if (buffer.size == 0) continue;
        const std::size_t page_offset = reinterpret_cast<std::uintptr_t>(buffer.data) % page();
        mprotect(reinterpret_cast<char*>(buffer.data) - page_offset,
                 page_offset + buffer.size * sizeof(float), protection);
      }
    }
    std::vector<Buffer> buffers_;
  };

  const Ops& inner_ = host_ops();
};

}  // namespace tacit
