// Counts calls of operator new in the whole test program.
#pragma once

#include <cstddef>

namespace tacit::test {

// Returns the number of allocations so far, over all threads.
std::size_t allocations();

}  // namespace tacit::test
