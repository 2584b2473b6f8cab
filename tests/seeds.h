// Randomized tests use a few seeds by default. The chaos test script selects others through TACIT_SEEDS.
#pragma once

#include <cstdlib>

#include "runner/run.h"

namespace tacit::test {

// Scales down a number of seeds or steps under sanitizers, which are about ten times slower.
constexpr long scaled_for_sanitizers(long count) {
#if defined(__SANITIZE_ADDRESS__) || defined(__SANITIZE_THREAD__)
  return count / 5;
#else
  return count;
#endif
}

// Returns the range in TACIT_SEEDS, such as 1000..1999, or else the first `count` seeds.
inline StepRange seeds(long count) {
  const char* const value = std::getenv("TACIT_SEEDS");
  return value == nullptr ? StepRange{0, count - 1} : parse_step_range(value);
}

}  // namespace tacit::test
