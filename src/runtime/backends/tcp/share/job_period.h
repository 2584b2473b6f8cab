// Records until when a script has been running on this machine. See docs/concepts/mirrors.md.
#pragma once

#include <thread>

#include "backends/tcp/share/file.h"

namespace tacit::tcp {

// While an instance exists, it keeps the modification time of a file in the mirror a few seconds ahead of the
// clock. That time therefore follows the script's last write, even if all processes are killed.
class JobPeriod {
 public:
  // Throws RuntimeError.
  explicit JobPeriod(const std::filesystem::path& mirror);

  // Records that the script has exited by now.
  void end();
  // Returns the recorded time, or 0 if no script has been started.
  [[nodiscard]] static std::int64_t end_ns(const std::filesystem::path& mirror);
  // Also covers the jobs with other lists of paths, whose mirrors are beside this one.
  [[nodiscard]] static std::int64_t end_of_any_ns(const std::filesystem::path& mirror);

 private:
  File file_;
  std::jthread thread_;
};

}  // namespace tacit::tcp
