// Tests that draw what happens try a few seeds each time; `scripts/storms` has them try any others.
#pragma once

#include <cstdlib>

#include "runner/run.h"

namespace tacit::test {

// So many seeds or steps; fewer under sanitizers, where each takes ten times as long.
constexpr long affordable(long count) {
#if defined(__SANITIZE_ADDRESS__) || defined(__SANITIZE_THREAD__)
  return count / 5;
#else
  return count;
#endif
}

// Those of TACIT_SEEDS, as in 1000..1999, or the first `count`.
inline Window seeds(long count) {
  const char* const given = std::getenv("TACIT_SEEDS");
  return given == nullptr ? Window{0, count - 1} : parse_window(given);
}

}  // namespace tacit::test
