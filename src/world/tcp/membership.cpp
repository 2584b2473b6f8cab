#include "world/tcp/membership.h"

#include <algorithm>
#include <chrono>
#include <numeric>
#include <utility>

#include "base/error.h"
#include "base/system.h"
#include "world/process_world.h"
#include "world/status.h"

namespace tacit::tcp {
namespace {

std::string who_is(int rank, const Member& member) {
  return member.host.empty() ? fmt::format("rank {}", rank) : describe(rank, member);
}

}  // namespace

void throw_failed(const std::string& failure, ErrorKind kind) {
  if (failure.starts_with(left_behind)) throw LeftBehind(failure);
  throw Error(failure, kind);
}

Membership::Membership(int rank, int size, std::function<void()> poll)
    : rank_(rank), poll_(std::move(poll)), entries_(static_cast<std::size_t>(size)) {
  for (Entry& one : entries_) one.member = &known_.front();
  newest_.members.resize(entries_.size());
  std::iota(newest_.members.begin(), newest_.members.end(), 0);
  begun_ = newest_;
}

void Membership::introduce(int rank, const Member& member, int port) {
  const std::lock_guard lock(mutex_);
  Entry& entry = entries_[static_cast<std::size_t>(rank)];
  entry.member = &known_.emplace_back(member);
  entry.port = port;
  entry.heard_at_s = seconds_now();
}

int Membership::port(int rank) const {
  const std::lock_guard lock(mutex_);
  return entry(rank).port;
}

void Membership::hold(const std::vector<Fact>& facts) {
  const std::lock_guard lock(mutex_);
  facts_ = facts;
}

void Membership::share(const std::string& text) {
  const std::lock_guard lock(mutex_);
  shared_ = text;
}

Welcome Membership::welcome() const {
  const std::lock_guard lock(mutex_);
  Welcome all{{}, facts_, shared_};
  for (const Entry& one : entries_)
    all.all.push_back(
        {*one.member, static_cast<std::uint16_t>(one.port), {}, static_cast<int>(all.all.size())});
  return all;
}

void Membership::take(const Welcome& welcome) {
  change([this] { begun_.number = 0; });
  hold(welcome.facts);
  share(welcome.shared);
  for (const Introduction& one : welcome.all)
    if (one.rank != rank_) introduce(one);
}

std::vector<Member> Membership::members() const {
  const std::lock_guard lock(mutex_);
  std::vector<Member> result;
  for (const Entry& entry : entries_) result.push_back(*entry.member);
  return result;
}

std::string Membership::who(int rank) const {
  const std::lock_guard lock(mutex_);
  return who_is(rank, member(rank));
}

void Membership::publish(const Status& status) {
  remember(rank_, status);
  const std::lock_guard lock(mutex_);
  Entry& mine = entries_[static_cast<std::size_t>(rank_)];
  mine.status = status;
  mine.heard_at_s = seconds_now();
}

void Membership::publish(const Position& position) {
  const std::lock_guard lock(mutex_);
  position_ = position;
}

Status Membership::mine() const {
  const std::lock_guard lock(mutex_);
  Status status = entry(rank_).status;
  status.now += seconds_now() - entry(rank_).heard_at_s;
  status.position = position_;
  return status;
}

void Membership::heard(int rank, const Status& status, double age_s) {
  const std::lock_guard lock(mutex_);
  Entry& entry = entries_[static_cast<std::size_t>(rank)];
  entry.status = status;
  entry.spoke = true;
  entry.heard_at_s = seconds_now() - age_s;
}

Heard Membership::last_heard(int rank) const {
  const std::lock_guard lock(mutex_);
  return {rank, seconds_now() - entry(rank).heard_at_s, entry(rank).status};
}

std::string Membership::line(int rank) const {
  const Entry& one = entry(rank);
  if (!one.spoke) return who_is(rank, member(rank)) + ": no status reported yet";
  return describe(rank, member(rank), one.status, seconds_now() - one.heard_at_s);
}

std::string Membership::last(int rank) const {
  const std::lock_guard lock(mutex_);
  return line(rank);
}

std::string Membership::others() const {
  const std::lock_guard lock(mutex_);
  std::string text;
  for (int rank = 0; rank < size(); ++rank) {
    if (rank != rank_) text += (text.empty() ? "" : "\n") + line(rank);
  }
  return text;
}

double Membership::moved_elsewhere() const {
  const std::lock_guard lock(mutex_);
  double bytes = 0;
  for (int rank = 0; rank < size(); ++rank) bytes += rank == rank_ ? 0 : entry(rank).status.moved;
  return bytes;
}

void Membership::fail(const std::string& what, ErrorKind kind) {
  {
    const std::lock_guard lock(mutex_);
    if (failure_) return;
    failure_ = what;
    failure_kind_ = kind;
  }
  changed_.notify_all();
  const std::lock_guard lock(calling_);
  if (on_failure_) on_failure_();
}

void Membership::regroup(const Generation& next) {
  change([&] {
    const Generation before = std::exchange(newest_, next);
    if (!next_is_there_.exchange(true)) return;
    newest_.joined.insert(newest_.joined.begin(), before.joined.begin(), before.joined.end());
    newest_.why = before.why + "; " + next.why;  // the node has not seen the previous change
  });
  const std::lock_guard lock(calling_);
  if (on_failure_) on_failure_();
}

Generation Membership::take_regroup() {
  const std::lock_guard lock(mutex_);
  next_is_there_ = false;
  return newest_;
}

Generation Membership::generation() const {
  const std::lock_guard lock(mutex_);
  return newest_;
}

Generation Membership::begun() const {
  const std::lock_guard lock(mutex_);
  Generation last = begun_.number == 0 ? newest_ : begun_;
  last.number = begun_.number;
  return last;
}

void Membership::begin(std::uint64_t round) {
  const std::lock_guard lock(mutex_);
  if (round > rounds_before(newest_.number)) begun_ = newest_;
  for (Entry& one : entries_) one.status.position = {};  // it may belong to an earlier run
}

std::optional<std::string> Membership::failure() const {
  const std::lock_guard lock(mutex_);
  return failure_;
}

void Membership::on_failure(std::function<void()> call) {
  const std::lock_guard lock(calling_);
  on_failure_ = std::move(call);
  if (on_failure_ && failure()) on_failure_();
}

bool Membership::fails_within(double seconds) {
  std::unique_lock lock(mutex_);
  return changed_.wait_for(lock, duration_of(seconds), [&] { return failure_.has_value(); });
}

void Membership::change(const std::function<void()>& edit) {
  {
    const std::lock_guard lock(mutex_);
    edit();
  }
  changed_.notify_all();
}

bool Membership::wait(const std::function<bool()>& ready, double seconds) {
  const auto over = [&] { return failure_.has_value() || next_is_there_ || ready(); };
  wait_and_poll(seconds, poll_, [&](double slice_s) {
    std::unique_lock lock(mutex_);
    return slice_s > 0 && changed_.wait_for(lock, duration_of(slice_s), over);
  });
  const std::lock_guard lock(mutex_);
  if (ready()) return true;  // a later failure does not invalidate a completed run
  if (failure_) throw_failed(*failure_, failure_kind_);
  if (next_is_there_) throw Regroup();
  return false;
}

}  // namespace tacit::tcp
