// Memory for large data sets.
#pragma once

#include <cstddef>
#include <cstdlib>
#include <memory>

namespace tacit {

struct FreeMemory {
  void operator()(std::byte* memory) const { std::free(memory); }  // NOLINT(cppcoreguidelines-no-malloc)
};
using Memory = std::unique_ptr<std::byte, FreeMemory>;
// Allocates uninitialized, cache-line-aligned memory. Blocks of 2 MiB or more use huge pages where available,
// which reduces TLB misses on random reads.
Memory allocate(std::size_t bytes);

}  // namespace tacit
