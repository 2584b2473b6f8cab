// Returns the message of the RuntimeError that `action` throws, or "no error".
#pragma once

#include <string>

#include "base/error.h"

namespace tacit::test {

template <class Action>
std::string error_of(const Action& action) {
  try {
    static_cast<void>(action());
  } catch (const RuntimeError& error) {
    return error.what();
  }
  return "no error";
}

}  // namespace tacit::test
