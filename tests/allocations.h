// Counts calls of operator new in the whole test program, and makes them fail.
#pragma once

#include <cstddef>

namespace tacit::test {

// Returns the number of allocations so far, over all threads.
std::size_t allocations();
// Makes the allocation with this number fail. Numbers start at 1.
void fail_allocation(std::size_t number);

}  // namespace tacit::test
