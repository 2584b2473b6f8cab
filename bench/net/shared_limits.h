// Lower bounds for communication through shared memory.
#pragma once

#include <cstddef>

namespace tacit::bench {

// Returns the time for the slower of two cores to update a private vector in place.
double local_update_seconds(std::size_t bytes);

// Returns the time for the slower of two cores to mix its vector with one that the other core has just
// written. This includes the core-to-core transfer.
double cross_core_mix_seconds(std::size_t bytes);

}  // namespace tacit::bench
