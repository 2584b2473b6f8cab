#include "backends/tcp/share/job_period.h"

#include <fcntl.h>

#include <algorithm>

#include "backends/tcp/share/manifest.h"
#include "base/system.h"

namespace tacit::tcp {
namespace {

constexpr const char* period_file_name = "running";

}  // namespace

JobPeriod::JobPeriod(const std::filesystem::path& mirror)
    : file_(mirror / period_file_name, O_WRONLY | O_CREAT) {
  constexpr double interval_s = 1;
  constexpr std::int64_t lead_ns = 5 * ns_per_s;
  const auto extend = [this] { file_.set_modified(wall_clock_ns() + lead_ns); };
  extend();
  thread_ = std::jthread([extend](const std::stop_token& stop) {
    while (sleep_unless_stopped(interval_s, stop)) extend();
  });
}

void JobPeriod::end() {
  thread_ = {};
  file_.set_modified(wall_clock_ns());
}

std::int64_t JobPeriod::end_ns(const std::filesystem::path& mirror) {
  return read_status({.name = period_file_name}, {mirror}).value_or(ManifestEntry()).modified_ns;
}

std::int64_t JobPeriod::end_of_any_ns(const std::filesystem::path& mirror) {
  std::int64_t latest_ns = end_ns(mirror);
  std::error_code unreadable;
  for (const std::filesystem::path& other :
       std::filesystem::directory_iterator(mirror.parent_path(), unreadable)) {
    if (other.filename().native().starts_with(private_prefix)) latest_ns = std::max(latest_ns, end_ns(other));
  }
  return latest_ns;
}

}  // namespace tacit::tcp
