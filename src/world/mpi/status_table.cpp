#include "world/mpi/status_table.h"

#include <algorithm>
#include <cstring>

#include "base/error.h"
#include "base/system.h"
#include "world/status.h"

namespace tacit::mpi {
namespace {

constexpr double between_looks_s = 0.05;
// Caps the time counted per check: if this process was paused, the others may have been paused too.
constexpr double longest_look_s = 0.5;
// A rank that has exited may already have sent the awaited data.
constexpr double grace_s = 1;

}  // namespace

StatusTable::StatusTable(const Processes& processes)
    : processes_(processes),
      ranks_(static_cast<std::size_t>(processes.size)),
      mine_(ranks_[static_cast<std::size_t>(processes.rank)]),
      beats_(ranks_.size()),
      silent_s_(ranks_.size()) {}

void StatusTable::publish(const Status& status) {
  const std::lock_guard lock(mutex_);
  if (mine_.doing == Doing::ended) return;
  remember(processes_.rank, status);
  const long beat = mine_.beat;
  const double moved = mine_.moved;
  mine_ = status;
  mine_.beat = beat;
  mine_.moved = moved;
  // Use the process clock, which keeps running while the status is unchanged, rather than the run's clock.
  mine_.now = seconds_now();
  mine_.since = mine_.now - (status.now - status.since);
}

void StatusTable::abort(const std::string& reason, ErrorKind kind) {
  const std::lock_guard lock(mutex_);
  if (!reason_.empty()) return;
  reason_ = reason;
  kind_ = kind;
}

void StatusTable::check(double silence_s) {
  const std::lock_guard lock(mutex_);
  if (!reason_.empty()) throw Error(reason_, kind_);
  const double now_s = seconds_now(), bytes = moved();
  if (now_s - looked_s_ < between_looks_s) return;
  const double passed_s = bytes == moved_before_ ? std::min(now_s - looked_s_, longest_look_s) : 0;
  looked_s_ = now_s;
  moved_before_ = bytes;
  for (std::size_t rank = 0; rank < ranks_.size(); ++rank) {
    const Status& one = ranks_[rank];
    const bool ended = one.doing == Doing::ended;
    silent_s_[rank] = one.beat != beats_[rank] && !ended ? 0 : silent_s_[rank] + passed_s;
    beats_[rank] = one.beat;
    if (&one == &mine_ || (ended && mine_.doing == Doing::ended)) continue;
    if (silent_s_[rank] < (ended ? grace_s : silence_s)) continue;
    const std::string self = processes_.name(), culprit = processes_.name(static_cast<int>(rank));
    if (ended) fail<ErrorKind::peer_lost>("{}: {} has exited; see its output. Last known status:\n{}", self, culprit, others());
    fail<ErrorKind::peer_lost>(
        "{}: no heartbeat from {} for {:.0f} s; it was stopped, or its host is unreachable or overloaded (see `heartbeat_timeout_s`). Last known status:\n{}",
        self, culprit, silent_s_[rank], others());
  }
}

std::string StatusTable::others() const {
  const std::lock_guard lock(mutex_);
  std::string text;
  for (std::size_t rank = 0; rank < ranks_.size(); ++rank) {
    if (&ranks_[rank] == &mine_) continue;
    text += text.empty() ? "  " : "\n  ";
    text += describe(static_cast<int>(rank), processes_.members[rank], ranks_[rank], silent_s_[rank]);
  }
  return text;
}

double StatusTable::moved() const {
  const std::lock_guard lock(mutex_);
  double bytes = 0;
  for (const Status& one : ranks_) bytes += one.moved;
  return bytes;
}

void StatusTable::tell(double moved, std::vector<std::byte>& news) {
  const std::lock_guard lock(mutex_);
  ++mine_.beat;
  mine_.now = seconds_now();
  mine_.moved = moved;
  const auto ranks = std::as_bytes(std::span(ranks_)), reason = std::as_bytes(std::span(reason_));
  news.insert(news.end(), ranks.begin(), ranks.end());
  news.push_back(static_cast<std::byte>(kind_));
  news.insert(news.end(), reason.begin(), reason.end());
}

void StatusTable::hear(std::span<const std::byte> news) {
  const std::lock_guard lock(mutex_);
  for (Status& one : ranks_) {
    Status theirs;
    std::memcpy(&theirs, news.data(), sizeof theirs);
    if (theirs.beat > one.beat) one = theirs;
    news = news.subspan(sizeof theirs);
  }
  if (!reason_.empty()) return;
  kind_ = static_cast<ErrorKind>(news.front());
  reason_.assign(reinterpret_cast<const char*>(news.data()) + 1, news.size() - 1);
}

}  // namespace tacit::mpi
