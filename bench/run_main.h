// Error handling for the benchmark executables.
#pragma once

#include <fmt/core.h>

#include <cstdio>

#include "base/error.h"

namespace tacit::bench {

// Returns the result of `body`. If it throws Error, prints the message and returns 2.
template <class Body>
int run_main(const Body& body) {
  try {
    return body();
  } catch (const Error& error) {
    fmt::print(stderr, "{}\n", error.what());
    return 2;
  }
}

}  // namespace tacit::bench
