#include "data/memory.h"

#include <sys/mman.h>

#include <algorithm>
#include <new>

namespace tacit {

Memory allocate(std::size_t bytes) {
  constexpr std::size_t cache_line = 64, huge_page = std::size_t{2} << 20;
  const std::size_t alignment = bytes < huge_page ? cache_line : huge_page;
  const std::size_t padded = (std::max<std::size_t>(bytes, 1) + alignment - 1) / alignment * alignment;
  Memory memory(static_cast<std::byte*>(std::aligned_alloc(alignment, padded)));
  if (!memory) throw std::bad_alloc();
  if (alignment == huge_page) (void)madvise(memory.get(), padded, MADV_HUGEPAGE);
  return memory;
}

}  // namespace tacit
