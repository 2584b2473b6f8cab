#include "base/system.h"

#include <fmt/format.h>
#include <sys/random.h>
#include <unistd.h>

#include <cerrno>
#include <condition_variable>
#include <fstream>
#include <iterator>
#include <mutex>

#include "base/error.h"

namespace tacit {

std::optional<std::string> try_read_file(const std::filesystem::path& path) {
  std::ifstream file(path, std::ios::binary);
  if (!file) return std::nullopt;
  if (std::filesystem::is_directory(path)) return errno = EISDIR, std::nullopt;
  return std::string(std::istreambuf_iterator<char>(file), {});
}

std::string python_interpreter() {
  const char* const path = std::getenv("TACIT_PYTHON");  // NOLINT(concurrency-mt-unsafe): nothing sets it
  return path != nullptr ? path : "python3";
}

std::string host_name() {
  char name[256] = {};
  return gethostname(name, sizeof name - 1) == 0 ? name : "localhost";
}

std::string random_hex(std::size_t bytes) {
  std::string digits;
  while (digits.size() < 2 * bytes) {
    unsigned char byte = 0;
    if (getrandom(&byte, 1, 0) != 1)
      fail("cannot read from the system's random number generator (getrandom failed)");
    digits += fmt::format("{:02x}", byte);
  }
  return digits;
}

bool sleep_unless_stopped(double seconds, const std::stop_token& stop) {
  std::mutex mutex;
  std::unique_lock lock(mutex);
  std::condition_variable_any().wait_for(lock, stop, to_duration(seconds), [] { return false; });
  return !stop.stop_requested();
}

}  // namespace tacit
