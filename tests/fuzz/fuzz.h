// Helpers for fuzz targets. Untrusted input must produce either a RuntimeError or a valid result.
#pragma once

#include <cstddef>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <string_view>

#include "base/error.h"

// Aborts unless the condition holds, so that the fuzzer saves the input.
inline void fuzz_check(bool condition, const char* description) {
  if (condition) return;
  std::fprintf(stderr, "check failed: %s\n", description);
  std::abort();
}

// Passes the input to `read`. Throwing a RuntimeError with a message is a valid way to reject it.
template <class Read>
int fuzz(const std::uint8_t* data, std::size_t size, Read read) {
  try {
    read(std::string_view(reinterpret_cast<const char*>(data), size));
  } catch (const tacit::RuntimeError& error) {
    fuzz_check(*error.what() != '\0', "an error has a message");
  }
  return 0;
}
