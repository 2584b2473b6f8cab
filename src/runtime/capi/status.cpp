#include "capi/status.h"

#include <filesystem>
#include <string>

#include "base/error.h"

namespace tacit {
namespace {

thread_local std::string last_error;

tacit_status status_of(ErrorKind kind, tacit_status fallback) {
  switch (kind) {
    case ErrorKind::invalid_argument: return TACIT_ERROR_INVALID_ARGUMENT;
    case ErrorKind::call_order: return TACIT_ERROR_CALL_ORDER;
    case ErrorKind::timeout: return TACIT_ERROR_TIMEOUT;
    case ErrorKind::evicted:
    case ErrorKind::planned_restart:
    case ErrorKind::peer_lost: return TACIT_ERROR_PEER_LOST;
    case ErrorKind::interrupted: return TACIT_ERROR_INTERRUPTED;
    case ErrorKind::io: return TACIT_ERROR_IO;
    case ErrorKind::callback: return TACIT_ERROR_CALLBACK;
    case ErrorKind::other: return TACIT_ERROR_OTHER;
    case ErrorKind::unspecified: break;
  }
  return fallback;
}

}  // namespace

tacit_status record_error(const std::exception& error, tacit_status fallback) {
  last_error = dynamic_cast<const std::bad_alloc*>(&error) != nullptr ? "out of memory" : error.what();
  if (const auto* known = dynamic_cast<const RuntimeError*>(&error))
    return status_of(known->kind(), fallback);
  const bool is_io = dynamic_cast<const std::filesystem::filesystem_error*>(&error) != nullptr;
  return is_io ? TACIT_ERROR_IO : TACIT_ERROR_OTHER;
}

}  // namespace tacit

const char* tacit_last_error(void) {
  return tacit::last_error.c_str();
}
