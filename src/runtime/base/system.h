// Operating system services: files, time and entropy.
#pragma once

#include <algorithm>
#include <chrono>
#include <cstdint>
#include <filesystem>
#include <optional>
#include <stop_token>
#include <string>

namespace tacit {

// Returns the contents of a file, or nullopt with `errno` set if it cannot be read.
std::optional<std::string> try_read_file(const std::filesystem::path& path);

std::string host_name();

// Returns the interpreter that runs Python code: TACIT_PYTHON, or else python3.
std::string python_interpreter();

// Returns `bytes` cryptographically secure random bytes as two hex digits each.
std::string random_hex(std::size_t bytes);

inline constexpr double forever_s = 1e8;  // as a timeout

// Converts seconds to a duration, clamped to between 0 and about 30 years so that adding it to a time point
// cannot overflow.
constexpr std::chrono::nanoseconds to_duration(double seconds) {
  constexpr double max_seconds = 1e9, ns_per_second = 1e9;
  return std::chrono::nanoseconds(
      static_cast<std::int64_t>(ns_per_second * std::clamp(seconds, 0.0, max_seconds)));
}
// Returns the time of a monotonic clock in seconds.
inline double monotonic_seconds() {
  return std::chrono::duration<double>(std::chrono::steady_clock::now().time_since_epoch()).count();
}

// Sleeps, and returns false at once if a stop is requested.
bool sleep_unless_stopped(double seconds, const std::stop_token& stop);

}  // namespace tacit
