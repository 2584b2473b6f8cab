#include "backends/tcp/membership.h"

#include <algorithm>
#include <utility>

#include "backends/process_backend.h"
#include "backends/status.h"
#include "base/system.h"

namespace tacit::tcp {

void throw_failure(const std::string& failure, ErrorKind kind) {
  if (failure.starts_with(evicted_prefix)) throw LeftBehind(failure);
  throw Error(failure, kind);
}

Membership::Membership(int rank, int size, std::function<void()> poll, bool is_open)
    : rank_(rank), is_open_(is_open), poll_(std::move(poll)), entries_(static_cast<std::size_t>(size)) {
  for (Entry& item : entries_) {
    item.info = &known_.emplace_back(RankInfo{{}, 0, {}, static_cast<int>(known_.size())});
    if (!is_open || known_.back().rank == rank) newest_.members.push_back(known_.back().rank);
  }
  started_ = newest_;
  electorates_ = {newest_.members};
}

void Membership::set_member(int rank, const Member& member, int port) {
  const std::lock_guard lock(mutex_);
  Entry& entry = entries_[static_cast<std::size_t>(rank)];
  if (entry.info.load()->member.incarnation != member.incarnation) {
    entry.site_report.clear();
    entry.has_departed = false;
  }
  entry.info = &known_.emplace_back(RankInfo{member, static_cast<std::uint16_t>(port), {}, rank});
  entry.reported_at_s = monotonic_seconds();
}

void Membership::set_config(const std::vector<ConfigEntry>& config) {
  const std::lock_guard lock(mutex_);
  config_ = config;
}

void Membership::set_broadcast(const std::string& text) {
  const std::lock_guard lock(mutex_);
  last_broadcast_ = text;
}

JoinResponse Membership::join_response() const {
  const std::lock_guard lock(mutex_);
  JoinResponse response{{}, config_, last_broadcast_};
  for (const Entry& item : entries_) response.all.push_back(*item.info);
  return response;
}

void Membership::adopt(const JoinResponse& join_response) {
  update([this] {
    started_.number = 0;
    electorates_.clear();
  });
  set_config(join_response.config);
  set_broadcast(join_response.last_broadcast);
  for (const RankInfo& item : join_response.all)
    if (item.rank != rank_ || is_open_) set_member(item);  // a site learns its own address here
}

std::string Membership::describe_rank(int rank) const {
  const Member& process = member(rank);
  if (is_open_ && !process.host.empty()) return "site " + process.host;
  return process.host.empty() ? fmt::format("rank {}", rank) : describe(rank, process);
}

void Membership::publish(const Status& status) {
  notify_status_observer(rank_, status);
  const std::lock_guard lock(mutex_);
  Entry& own = entries_[static_cast<std::size_t>(rank_)];
  own.status = status;
  own.reported_at_s = monotonic_seconds();
}

void Membership::publish(const Position& position) {
  const std::lock_guard lock(mutex_);
  position_ = position;
}

Status Membership::local_status() const {
  const std::lock_guard lock(mutex_);
  Status status = entry(rank_).status;
  status.now += monotonic_seconds() - entry(rank_).reported_at_s;
  status.position = position_;
  if (!is_open_) return status;
  constexpr double recent_s = 0.5;
  const bool is_waiting = monotonic_seconds() < waiting_at_s_ + recent_s;
  status.activity = is_waiting ? ProcessActivity::waiting : ProcessActivity::computing;
  return status;
}

void Membership::note_waiting() {
  const std::lock_guard lock(mutex_);
  waiting_at_s_ = monotonic_seconds();
}

bool Membership::is_another_waiting() const {
  const std::lock_guard lock(mutex_);
  return std::ranges::any_of(started_.members, [this](int rank) {
    const bool has_stayed =
        std::ranges::count(newest_.members, rank) > 0 &&
        !(change_pending_ && std::ranges::count(newest_.joined, rank, &RankInfo::rank) > 0);
    const Status& status = entry(rank).status;
    // Sites that have finished would end the job without the remaining steps of this one.
    return rank != rank_ && has_stayed && status.activity == ProcessActivity::waiting &&
           !status.position.ended;
  });
}

void Membership::record_status(int rank, const Status& status, double age_s) {
  const std::lock_guard lock(mutex_);
  Entry& entry = entries_[static_cast<std::size_t>(rank)];
  entry.status = status;
  entry.reported = true;
  entry.reported_at_s = monotonic_seconds() - age_s;
}

StatusReport Membership::last_report(int rank) const {
  const std::lock_guard lock(mutex_);
  return {rank, monotonic_seconds() - entry(rank).reported_at_s, entry(rank).status};
}

std::string Membership::last_status(int rank) const {
  const std::lock_guard lock(mutex_);
  const Entry& item = entry(rank);
  if (!item.reported) return describe_rank(rank) + ": no status reported yet";
  return describe(rank, member(rank), item.status, monotonic_seconds() - item.reported_at_s);
}

std::string Membership::describe_others() const {
  std::string text;
  for (int rank = 0; rank < size(); ++rank) {
    const bool is_unused = is_open_ && member(rank).host.empty();
    if (rank != rank_ && !is_unused) text += (text.empty() ? "" : "\n") + last_status(rank);
  }
  return text;
}

// A site may wait for the remaining steps of a slower one, so those count as progress too.
double Membership::peer_bytes_transferred() const {
  const std::lock_guard lock(mutex_);
  double bytes = 0;
  for (int rank = 0; rank < size(); ++rank) {
    const Status& status = entry(rank).status;
    if (rank != rank_)
      bytes += status.bytes_transferred + (is_open_ ? static_cast<double>(status.position.steps) : 0);
  }
  return bytes;
}

void Membership::record_site_report(const SiteReport& report) {
  const std::lock_guard lock(mutex_);
  entries_[static_cast<std::size_t>(report.rank)].site_report = report.text;
}

std::string Membership::site_report(int rank) const {
  const std::lock_guard lock(mutex_);
  return entry(rank).site_report;
}

bool Membership::is_majority(const std::vector<int>& ranks) const {
  const auto is_present = [&](int rank) { return std::ranges::count(ranks, rank) > 0; };
  const std::lock_guard lock(mutex_);
  return std::ranges::all_of(electorates_, [&](std::vector<int> voters) {
    std::erase_if(voters, [this](int rank) { return entry(rank).has_departed; });
    if (voters.empty()) return false;
    const auto votes = 2 * std::ranges::count_if(voters, is_present);
    return votes > std::ssize(voters) ||
           (votes == std::ssize(voters) && is_present(std::ranges::min(voters)));
  });
}

void Membership::record_departure(int rank) {
  const std::lock_guard lock(mutex_);
  entries_[static_cast<std::size_t>(rank)].has_departed = true;
  for (std::vector<int>& voters : electorates_) std::erase(voters, rank);  // even if it is restarted
}

bool Membership::has_departed(int rank) const {
  const std::lock_guard lock(mutex_);
  return entry(rank).has_departed;
}

void Membership::fail(const std::string& message, ErrorKind kind) {
  {
    const std::lock_guard lock(mutex_);
    if (failure_) return;
    failure_ = message;
    failure_kind_ = kind;
  }
  changed_.notify_all();
  const std::lock_guard lock(callback_mutex_);
  if (on_change_) on_change_();
}

void Membership::set_generation(const Generation& next) {
  update([&] {
    const Generation before = std::exchange(newest_, next);
    if (!next.members.empty()) electorates_.push_back(next.members);
    has_quorum_ = true;
    admission_ = Admission::immediate;
    if (!change_pending_.exchange(true)) return;
    newest_.joined.insert(newest_.joined.begin(), before.joined.begin(), before.joined.end());
    newest_.reason = before.reason + "; " + next.reason;  // the node has not seen the previous change
  });
  const std::lock_guard lock(callback_mutex_);
  if (on_change_) on_change_();
}

Generation Membership::take_change() {
  const std::lock_guard lock(mutex_);
  change_pending_ = false;
  return newest_;
}

Generation Membership::generation() const {
  const std::lock_guard lock(mutex_);
  return newest_;
}

Generation Membership::started_generation() const {
  const std::lock_guard lock(mutex_);
  Generation result = started_.number == 0 ? newest_ : started_;
  result.number = started_.number;
  return result;
}

void Membership::mark_started(std::uint64_t round) {
  const std::lock_guard lock(mutex_);
  if (round > round_base(newest_.number)) {
    started_ = newest_;
    electorates_ = {newest_.members};
  }
  for (Entry& item : entries_) item.status.position = {};  // it may belong to an earlier run
}

std::optional<std::string> Membership::failure() const {
  const std::lock_guard lock(mutex_);
  return failure_;
}

void Membership::on_change(std::function<void()> callback) {
  const std::lock_guard lock(callback_mutex_);
  on_change_ = std::move(callback);
  if (on_change_ && failure()) on_change_();
}

bool Membership::fails_within(double seconds) {
  std::unique_lock lock(mutex_);
  return changed_.wait_for(lock, to_duration(seconds), [&] { return failure_.has_value(); });
}

void Membership::update(const std::function<void()>& edit) {
  {
    const std::lock_guard lock(mutex_);
    edit();
  }
  changed_.notify_all();
}

bool Membership::wait(const std::function<bool()>& ready, double seconds) {
  const auto should_wake = [&] { return failure_.has_value() || change_pending_ || ready(); };
  wait_and_poll(seconds, poll_, [&](double slice_s) {
    std::unique_lock lock(mutex_);
    return slice_s > 0 && changed_.wait_for(lock, to_duration(slice_s), should_wake);
  });
  const std::lock_guard lock(mutex_);
  if (ready()) return true;  // a later failure does not invalidate a completed run
  if (failure_) throw_failure(*failure_, failure_kind_);
  if (change_pending_) throw MembershipChanged();
  return false;
}

}  // namespace tacit::tcp
