#include "backends/status.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <chrono>

namespace tacit {
namespace {

// Shorter gaps between heartbeats are normal and not reported.
constexpr double min_reported_gap_s = 2;

using Clock = std::chrono::steady_clock;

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

// A signal handler can reach the status only through global variables.
struct {
  std::atomic<int> rank{-1}, peer{-1}, phase{0};
  std::atomic<ProcessActivity> activity{ProcessActivity::starting};
  std::atomic<Channel> channel{Channel::gradients};
  std::atomic<long> step{-1};
  std::atomic<Clock::rep> since{0};
} last_status;

}  // namespace

std::string_view name_of(ProcessActivity activity) {
  constexpr std::array<std::string_view, 5> names = {"starting", "computing", "waiting", "finishing",
                                                     "ended"};
  return names.at(static_cast<std::size_t>(activity));
}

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

void store_last_status(int rank, const Status& status) {
  constexpr auto relaxed = std::memory_order_relaxed;
  last_status.rank.store(rank, relaxed);
  last_status.activity.store(status.activity, relaxed);
  last_status.channel.store(status.channel, relaxed);
  last_status.peer.store(status.peer, relaxed);
  last_status.phase.store(status.phase, relaxed);
  last_status.step.store(status.step, relaxed);
  const std::chrono::duration<double> duration(status.now - status.since);
  last_status.since.store(
      (Clock::now() - std::chrono::duration_cast<Clock::duration>(duration)).time_since_epoch().count(),
      relaxed);
}

std::size_t format_last_status(std::span<char> out) {
  if (last_status.rank < 0) return 0;
  const auto elapsed = Clock::now().time_since_epoch() - Clock::duration(last_status.since);
  const long tenths = elapsed / std::chrono::milliseconds(100);
  // The line fits in the buffer's inline storage, and fmt formats integers and strings without allocating.
  fmt::memory_buffer line;
  const fmt::appender end(line);
  fmt::format_to(end, "rank {} was {} for {}.{} s", last_status.rank.load(), name_of(last_status.activity),
                 tenths / 10, tenths % 10);
  const bool waits = last_status.activity == ProcessActivity::waiting;
  if (waits && last_status.peer >= 0) fmt::format_to(end, " for rank {}", last_status.peer.load());
  if (waits || last_status.step >= 0) fmt::format_to(end, " at step {}", last_status.step.load());
  if (waits) fmt::format_to(end, " ({}, phase {})", name_of(last_status.channel), last_status.phase.load());
  return std::string_view(line.data(), line.size()).copy(out.data(), out.size());
}

}  // namespace tacit
