#include "runner/last_status.h"

#include <fmt/format.h>

#include <array>
#include <atomic>
#include <chrono>

namespace tacit {
namespace {

using SteadyClock = std::chrono::steady_clock;

// A signal handler can reach the status only through global variables.
struct {
  std::atomic<int> rank{-1}, peer{-1}, phase{0};
  std::atomic<ProcessActivity> activity{ProcessActivity::starting};
  std::atomic<Channel> channel{Channel::gradients};
  std::atomic<long> step{-1};
  std::atomic<SteadyClock::rep> since{0};
} last_status;

}  // namespace

std::string_view name_of(ProcessActivity activity) {
  constexpr std::array<std::string_view, 5> names = {"starting", "computing", "waiting", "finishing",
                                                     "ended"};
  return names.at(static_cast<std::size_t>(activity));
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
  last_status.since.store((SteadyClock::now() - std::chrono::duration_cast<SteadyClock::duration>(duration))
                              .time_since_epoch()
                              .count(),
                          relaxed);
}

std::size_t format_last_status(std::span<char> out) {
  if (last_status.rank < 0) return 0;
  const auto elapsed = SteadyClock::now().time_since_epoch() - SteadyClock::duration(last_status.since);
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
