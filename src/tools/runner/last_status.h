// Remembers what this process was doing, for a signal handler to report.
#pragma once

#include <cstddef>
#include <span>
#include <string_view>

#include "backends/status.h"

namespace tacit {

std::string_view name_of(ProcessActivity activity);

// Stores the status that format_last_status() reports when the process is killed by a signal. Thread-safe,
// lock-free and allocation-free.
void store_last_status(int rank, const Status& status);
// Writes, for example, "rank 3 was waiting for 2.1 s for rank 1 at step 17 (gossip, phase 0)" to `out` and
// returns its length, or 0 if no status was stored. Async-signal-safe.
std::size_t format_last_status(std::span<char> out);

}  // namespace tacit
