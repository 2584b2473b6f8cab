#include "backends/status.h"

#include <fmt/format.h>

#include <algorithm>
#include <atomic>

namespace tacit {
namespace {

// Shorter gaps between heartbeats are normal and not reported.
constexpr double min_reported_gap_s = 2;

std::string describe_activity(const Status& status, double duration_s) {
  const std::string step = status.step < 0 ? "" : fmt::format(" at step {}", status.step);
  switch (status.activity) {
    case ProcessActivity::starting: return fmt::format("starting for {:.1f} s", duration_s);
    case ProcessActivity::computing: return fmt::format("computing for {:.1f} s{}", duration_s, step);
    case ProcessActivity::waiting: {
      const std::string peer = status.peer < 0 ? "" : fmt::format(" for rank {}", status.peer);
      const std::string bytes =
          status.expected > 0 ? fmt::format(", {:.0f} of {:.0f} bytes", status.bytes, status.expected) : "";
      return fmt::format("waiting {:.1f} s{}{} ({}, phase {}{})", duration_s, peer, step,
                         name_of(status.channel), status.phase, bytes);
    }
    case ProcessActivity::finishing: return fmt::format("finishing for {:.1f} s", duration_s);
    case ProcessActivity::ended: return "exited";
  }
  return "";
}

std::atomic<StatusObserver> status_observer = nullptr;

}  // namespace

std::string describe(int rank, const Member& member) {
  return fmt::format("rank {} (host {}, pid {})", rank, member.host, member.pid);
}

std::string describe(int rank, const Member& member, const Status& status, double age_s) {
  const double duration_s = std::max(0.0, status.now - status.since);
  std::string text = fmt::format("{}: {}", describe(rank, member), describe_activity(status, duration_s));
  if (age_s >= min_reported_gap_s && status.activity != ProcessActivity::ended)
    text += fmt::format("; no heartbeat for {:.1f} s", age_s);
  return text;
}

void set_status_observer(StatusObserver observer) {
  status_observer = observer;
}

void notify_status_observer(int rank, const Status& status) {
  if (const StatusObserver observer = status_observer) observer(rank, status);
}

}  // namespace tacit
