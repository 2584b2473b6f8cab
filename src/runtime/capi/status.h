// Converts exceptions to the statuses of the C API.
#pragma once

#include <exception>
#include <type_traits>

#include "tacit/tacit.h"

namespace tacit {

// Sets tacit_last_error, and returns the status. An RuntimeError of unspecified kind becomes `fallback`.
tacit_status record_error(const std::exception& error, tacit_status fallback);

// Returns the result of `body`, or TACIT_OK if it has none, and converts exceptions with record_error().
template <class Body>
int guarded(tacit_status fallback, const Body& body) {
  try {
    if constexpr (std::is_void_v<decltype(body())>) {
      body();
      return TACIT_OK;
    } else {
      return body();
    }
  } catch (const std::exception& error) {
    return record_error(error, fallback);
  }
}

}  // namespace tacit
