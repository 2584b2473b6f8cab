#include "backends/mpi/status_table.h"

#include <algorithm>

#include "base/bytes.h"
#include "base/system.h"

namespace tacit::mpi {
namespace {

constexpr double check_interval_s = 0.05;
// Caps the time counted per check: if this process was paused, the others may have been paused too.
constexpr double max_interval_s = 0.5;
// A rank that has exited may already have sent the awaited data.
constexpr double grace_s = 1;

}  // namespace

StatusTable::StatusTable(const Processes& processes)
    : processes_(processes),
      ranks_(static_cast<std::size_t>(processes.size)),
      local_(ranks_[static_cast<std::size_t>(processes.rank)]),
      heartbeats_(ranks_.size()),
      silent_s_(ranks_.size()) {}

void StatusTable::publish(const Status& status) {
  const MutexLock lock(mutex_);
  if (local_.activity == ProcessActivity::ended) return;
  notify_status_observer(processes_.rank, status);
  const long heartbeat = local_.heartbeat;
  const double bytes_transferred = local_.bytes_transferred;
  local_ = status;
  local_.heartbeat = heartbeat;
  local_.bytes_transferred = bytes_transferred;
  // Use the process clock, which keeps running while the status is unchanged, rather than the run's clock.
  local_.now = monotonic_seconds();
  local_.since = local_.now - (status.now - status.since);
}

void StatusTable::abort(const std::string& reason, ErrorKind kind) {
  const MutexLock lock(mutex_);
  if (!reason_.empty()) return;
  reason_ = reason;
  kind_ = kind;
}

void StatusTable::check(double heartbeat_timeout_s) {
  const MutexLock lock(mutex_);
  if (!reason_.empty()) throw RuntimeError(reason_, kind_);
  const double now_s = monotonic_seconds(), bytes = sum_bytes();
  if (now_s - last_check_s_ < check_interval_s) return;
  const double passed_s = bytes == last_bytes_ ? std::min(now_s - last_check_s_, max_interval_s) : 0;
  last_check_s_ = now_s;
  last_bytes_ = bytes;
  for (std::size_t rank = 0; rank < ranks_.size(); ++rank) {
    const Status& entry = ranks_[rank];
    const bool ended = entry.activity == ProcessActivity::ended;
    silent_s_[rank] = entry.heartbeat != heartbeats_[rank] && !ended ? 0 : silent_s_[rank] + passed_s;
    heartbeats_[rank] = entry.heartbeat;
    if (&entry == &local_ || (ended && local_.activity == ProcessActivity::ended)) continue;
    if (silent_s_[rank] < (ended ? grace_s : heartbeat_timeout_s)) continue;
    const std::string self = processes_.name(), failed_rank = processes_.name(static_cast<int>(rank));
    if (ended)
      fail<ErrorKind::peer_lost>("{}: {} has exited; see its output. Last known status:\n{}", self,
                                 failed_rank, list_others());
    fail<ErrorKind::peer_lost>(
        "{}: no heartbeat from {} for {:.0f} s; it was stopped, or its host is unreachable or overloaded "
        "(see `heartbeat_timeout_s`). Last known status:\n{}",
        self, failed_rank, silent_s_[rank], list_others());
  }
}

std::string StatusTable::describe_others() const {
  const MutexLock lock(mutex_);
  return list_others();
}

std::string StatusTable::list_others() const {
  std::string text;
  for (std::size_t rank = 0; rank < ranks_.size(); ++rank) {
    if (&ranks_[rank] == &local_) continue;
    text += text.empty() ? "  " : "\n  ";
    text += describe(static_cast<int>(rank), processes_.members[rank], ranks_[rank], silent_s_[rank]);
  }
  return text;
}

double StatusTable::bytes_transferred() const {
  const MutexLock lock(mutex_);
  return sum_bytes();
}

double StatusTable::sum_bytes() const {
  double bytes = 0;
  for (const Status& entry : ranks_) bytes += entry.bytes_transferred;
  return bytes;
}

void StatusTable::append_heartbeat(double bytes_transferred, std::vector<std::byte>& message) {
  const MutexLock lock(mutex_);
  ++local_.heartbeat;
  local_.now = monotonic_seconds();
  local_.bytes_transferred = bytes_transferred;
  const auto ranks = std::as_bytes(std::span(ranks_)), reason = std::as_bytes(std::span(reason_));
  message.insert(message.end(), ranks.begin(), ranks.end());
  message.push_back(static_cast<std::byte>(kind_));
  message.insert(message.end(), reason.begin(), reason.end());
}

void StatusTable::merge(std::span<const std::byte> message) {
  const MutexLock lock(mutex_);
  for (Status& entry : ranks_) {
    const auto received = take_value<Status>(message);
    if (received.heartbeat > entry.heartbeat) entry = received;
  }
  if (!reason_.empty()) return;
  kind_ = static_cast<ErrorKind>(message.front());
  reason_.assign(reinterpret_cast<const char*>(message.data()) + 1, message.size() - 1);
}

}  // namespace tacit::mpi
