// Ops whose buffers fault when accessed outside its own methods. Code that works with it also works with
// device memory.
#pragma once

#include <sys/mman.h>
#include <unistd.h>

#include <cstdint>
#include <cstring>
#include <new>
#include <vector>

#include "math/ops.h"

namespace tacit {

class ProtectedOps final : public Ops {
 public:
  std::shared_ptr<std::byte> make(std::size_t bytes) const override {
    const std::size_t whole = (bytes / page() + 1) * page();
    void* memory = mmap(nullptr, whole, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (memory == MAP_FAILED) throw std::bad_alloc();
    return {static_cast<std::byte*>(memory), [whole](std::byte* p) { munmap(p, whole); }};
  }

  Vec host(Buffer /*buffer*/) const override { return {}; }
  void read(Buffer from, Vec to) const override {
    const Open open({from});
    inner_.read(from, to);
  }
  void write(ConstVec from, Buffer to) const override {
    const Open open({to});
    inner_.write(from, to);
  }
  void copy(Buffer from, Buffer to) const override {
    const Open open({from, to});
    inner_.copy(from, to);
  }
  void fill(Buffer out, float value) const override {
    const Open open({out});
    inner_.fill(out, value);
  }
  void round(Buffer x, Number number) const override {
    const Open open({x});
    inner_.round(x, number);
  }
  void combine(Buffer out, std::span<const Term> terms) const override {
    std::vector<Buffer> buffers{out};
    for (const Term& term : terms) buffers.push_back(term.buffer);
    const Open open(std::move(buffers));
    inner_.combine(out, terms);
  }
  void mean(std::span<const Buffer> summed, std::span<const Buffer> written) const override {
    std::vector<Buffer> buffers(summed.begin(), summed.end());
    buffers.insert(buffers.end(), written.begin(), written.end());
    const Open open(std::move(buffers));
    inner_.mean(summed, written);
  }
  double dot(Buffer a, Buffer b) const override {
    const Open open({a, b});
    return inner_.dot(a, b);
  }
  double squared_distance(Buffer a, Buffer b) const override {
    const Open open({a, b});
    return inner_.squared_distance(a, b);
  }
  bool finite(Buffer a) const override {
    const Open open({a});
    return inner_.finite(a);
  }
  void second_moment(Buffer v, Buffer g, float decay) const override {
    const Open open({v, g});
    inner_.second_moment(v, g, decay);
  }
  void adam_direction(Buffer out, Buffer m, Buffer v, AdamScale scale) const override {
    const Open open({out, m, v});
    inner_.adam_direction(out, m, v, scale);
  }

 private:
  static std::size_t page() { return static_cast<std::size_t>(sysconf(_SC_PAGESIZE)); }

  // Makes the buffers' pages accessible for its lifetime.
  class Open {
   public:
    explicit Open(std::vector<Buffer> buffers) : buffers_(std::move(buffers)) {
      protect(PROT_READ | PROT_WRITE);
    }
    ~Open() { protect(PROT_NONE); }
    Open(const Open&) = delete;
    Open& operator=(const Open&) = delete;

   private:
    void protect(int rights) const {
      for (const Buffer& buffer : buffers_) {
        if (buffer.size == 0) continue;
        const std::size_t inside = reinterpret_cast<std::uintptr_t>(buffer.at) % page();
        mprotect(reinterpret_cast<char*>(buffer.at) - inside, inside + buffer.size * sizeof(float), rights);
      }
    }
    std::vector<Buffer> buffers_;
  };

  const Ops& inner_ = host_ops();
};

}  // namespace tacit
