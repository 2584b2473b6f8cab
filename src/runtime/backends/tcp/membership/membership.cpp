#include "backends/tcp/membership/membership.h"

#include <algorithm>
#include <utility>

#include "backends/process_backend.h"
#include "backends/status.h"
#include "base/system.h"

namespace tacit::tcp {

void throw_failure(const std::string& failure, ErrorKind kind) {
  if (kind == ErrorKind::evicted) throw LeftBehind(failure);
  throw RuntimeError(failure, kind);
}

Membership::Membership(int rank, int size, std::function<void()> poll)
    : rank_(rank), poll_(std::move(poll)), entries_(static_cast<std::size_t>(size)) {
  for (MemberEntry& item : entries_) {
    item.info = &known_.emplace_back(RankInfo{{}, 0, {}, static_cast<int>(known_.size())});
    newest_.members.push_back(known_.back().rank);
  }
  started_ = newest_;
}

void Membership::set_member(int rank, const Member& member, int port) {
  const MutexLock lock(mutex_);
  MemberEntry& entry = entries_[static_cast<std::size_t>(rank)];
  entry.info = &known_.emplace_back(RankInfo{member, static_cast<std::uint16_t>(port), {}, rank});
  entry.reported_at_s = monotonic_seconds();
}

void Membership::set_config(const std::vector<ConfigEntry>& config) {
  const MutexLock lock(mutex_);
  config_ = config;
}

void Membership::set_broadcast(const std::string& text) {
  const MutexLock lock(mutex_);
  last_broadcast_ = text;
}

JoinResponse Membership::join_response() const {
  const MutexLock lock(mutex_);
  JoinResponse response{{}, config_, last_broadcast_};
  for (const MemberEntry& item : entries_) response.all.push_back(*item.info);
  return response;
}

void Membership::adopt(const JoinResponse& join_response) {
  update([this]() TACIT_REQUIRES(mutex_) { started_.number = 0; });
  set_config(join_response.config);
  set_broadcast(join_response.last_broadcast);
  for (const RankInfo& item : join_response.all)
    if (item.rank != rank_) set_member(item);
}

std::string Membership::describe_rank(int rank) const {
  const Member& process = member(rank);
  return process.host.empty() ? fmt::format("rank {}", rank) : describe(rank, process);
}

void Membership::publish(const Status& status) {
  notify_status_observer(rank_, status);
  const MutexLock lock(mutex_);
  MemberEntry& own = entries_[static_cast<std::size_t>(rank_)];
  own.status = status;
  own.reported_at_s = monotonic_seconds();
}

void Membership::publish(const Position& position) {
  const MutexLock lock(mutex_);
  position_ = position;
}

Status Membership::local_status() const {
  const MutexLock lock(mutex_);
  Status status = entry(rank_).status;
  status.now += monotonic_seconds() - entry(rank_).reported_at_s;
  status.position = position_;
  return status;
}

void Membership::record_status(int rank, const Status& status, double age_s) {
  const MutexLock lock(mutex_);
  MemberEntry& entry = entries_[static_cast<std::size_t>(rank)];
  entry.status = status;
  entry.reported = true;
  entry.reported_at_s = monotonic_seconds() - age_s;
}

StatusReport Membership::last_report(int rank) const {
  const MutexLock lock(mutex_);
  return {rank, monotonic_seconds() - entry(rank).reported_at_s, entry(rank).status};
}

std::string Membership::last_status(int rank) const {
  const MutexLock lock(mutex_);
  const MemberEntry& item = entry(rank);
  if (!item.reported) return describe_rank(rank) + ": no status reported yet";
  return describe(rank, member(rank), item.status, monotonic_seconds() - item.reported_at_s);
}

std::string Membership::describe_others() const {
  std::string text;
  for (int rank = 0; rank < size(); ++rank) {
    if (rank != rank_) text += (text.empty() ? "" : "\n") + last_status(rank);
  }
  return text;
}

double Membership::peer_bytes_transferred() const {
  const MutexLock lock(mutex_);
  double bytes = 0;
  for (int rank = 0; rank < size(); ++rank) {
    if (rank != rank_) bytes += entry(rank).status.bytes_transferred;
  }
  return bytes;
}

void Membership::fail(const std::string& message, ErrorKind kind) {
  {
    const MutexLock lock(mutex_);
    if (failure_) return;
    failure_ = message;
    failure_kind_ = kind;
  }
  changed_.notify_all();
  const MutexLock lock(callback_mutex_);
  if (on_change_) on_change_();
}

void Membership::set_generation(const Generation& next) {
  update([&]() TACIT_REQUIRES(mutex_) {
    const Generation before = std::exchange(newest_, next);
    if (!change_pending_.exchange(true)) return;
    newest_.joined.insert(newest_.joined.begin(), before.joined.begin(), before.joined.end());
    newest_.reason = before.reason + "; " + next.reason;  // the node has not seen the previous change
  });
  const MutexLock lock(callback_mutex_);
  if (on_change_) on_change_();
}

Generation Membership::take_change() {
  const MutexLock lock(mutex_);
  change_pending_ = false;
  return newest_;
}

Generation Membership::generation() const {
  const MutexLock lock(mutex_);
  return newest_;
}

Generation Membership::started_generation() const {
  const MutexLock lock(mutex_);
  Generation result = started_.number == 0 ? newest_ : started_;
  result.number = started_.number;
  return result;
}

void Membership::mark_started(std::uint64_t round) {
  const MutexLock lock(mutex_);
  if (round > round_base(newest_.number)) started_ = newest_;
  for (MemberEntry& item : entries_) item.status.position = {};  // it may belong to an earlier run
}

void Membership::commit(std::uint64_t ballot) {
  update([&]() TACIT_REQUIRES(mutex_) { committed_.insert(ballot); });
}

Outcome Membership::await_outcome(const Vote& vote, double seconds) {
  MutexLock lock(mutex_);
  const auto is_superseded = [&]() TACIT_REQUIRES(mutex_) { return newest_.number != vote.generation; };
  changed_.wait_for(lock, to_duration(seconds), [&]() TACIT_REQUIRES(mutex_) {
    return committed_.contains(vote.ballot) || failure_ || is_superseded();
  });
  if (committed_.erase(vote.ballot) > 0) return Outcome::committed;
  if (failure_) throw RuntimeError(*failure_, ErrorKind::peer_lost);
  return is_superseded() ? Outcome::aborted : Outcome::pending;
}

std::optional<std::string> Membership::failure() const {
  const MutexLock lock(mutex_);
  return failure_;
}

void Membership::on_change(std::function<void()> callback) {
  const MutexLock lock(callback_mutex_);
  on_change_ = std::move(callback);
  if (on_change_ && failure()) on_change_();
}

bool Membership::fails_within(double seconds) {
  MutexLock lock(mutex_);
  return changed_.wait_for(lock, to_duration(seconds),
                           [&]() TACIT_REQUIRES(mutex_) { return failure_.has_value(); });
}

void Membership::update(const std::function<void()>& edit) {
  {
    const MutexLock lock(mutex_);
    edit();
  }
  changed_.notify_all();
}

bool Membership::wait(const std::function<bool()>& ready, double seconds) {
  const auto should_wake = [&]() TACIT_REQUIRES(mutex_) {
    return failure_.has_value() || change_pending_ || ready();
  };
  wait_and_poll(seconds, poll_, [&](double slice_s) {
    MutexLock lock(mutex_);
    return slice_s > 0 && changed_.wait_for(lock, to_duration(slice_s), should_wake);
  });
  const MutexLock lock(mutex_);
  if (ready()) return true;  // a later failure does not invalidate a completed run
  if (failure_) throw_failure(*failure_, failure_kind_);
  if (change_pending_) throw MembershipChanged();
  return false;
}

}  // namespace tacit::tcp
