// The exception for failures that a user can fix. Bugs in the library are assertions, not errors.
#pragma once

#include <fmt/core.h>

#include <stdexcept>
#include <string>
#include <vector>

namespace tacit {

// The cause of a RuntimeError, as in tacit_status. The C API classifies `unspecified` by the function that
// failed: during setup, for example, it is an invalid argument.
enum class ErrorKind : unsigned char {
  unspecified,
  invalid_argument,
  call_order,
  timeout,
  peer_lost,
  interrupted,
  io,
  callback,
  other,
  evicted,          // the job continues without this process
  planned_restart,  // the job stops to restart from its checkpoint; no rank has failed
};

// The message names the component, the requirement and the offending value, and suggests a fix if there is
// one: "topk: density must be in (0, 1], got 3".
class RuntimeError : public std::runtime_error {
 public:
  explicit RuntimeError(const std::string& message, ErrorKind kind = ErrorKind::unspecified)
      : std::runtime_error(message), kind_(kind) {}
  [[nodiscard]] ErrorKind kind() const { return kind_; }

 private:
  ErrorKind kind_;
};

[[noreturn]] void throw_error(ErrorKind kind, fmt::string_view format, fmt::format_args args);

// Throws a RuntimeError with a formatted message.
template <ErrorKind kind = ErrorKind::unspecified, class... T>
[[noreturn]] void fail(fmt::format_string<T...> format, T&&... args) {
#if FMT_VERSION >= 100000
  throw_error(kind, format.get(), fmt::make_format_args(args...));
#else
  throw_error(kind, format, fmt::make_format_args(args...));
#endif
}

// Returns the kind with which other ranks fail after this rank has failed with `error`. A timeout remains a
// timeout, because several ranks usually wait for the same slow peer. Anything else is a lost peer.
ErrorKind kind_for_peers(const std::exception& error);

// Returns ", did you mean 'ring'?" for the closest entry of `known`, or lists all entries if none is close.
std::string suggestion(const std::string& name, const std::vector<std::string>& known);

}  // namespace tacit
