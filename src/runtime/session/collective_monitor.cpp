#include "session/collective_monitor.h"

#include <algorithm>
#include <chrono>
#include <cmath>
#include <condition_variable>
#include <cstdio>
#include <utility>

#include "backends/tcp/network/messages.h"
#include "base/error.h"
#include "base/system.h"
#include "base/text.h"

namespace tacit {
namespace {

constexpr double first_warning_s = 8;

std::string names_of(std::vector<int> ranks) {
  std::sort(ranks.begin(), ranks.end());
  return tcp::name_of(ranks);
}

// Returns a nonzero integer that a double holds exactly.
double id_of(const std::string& call, std::int64_t steps) {
  return static_cast<double>(1 + (fnv1a(fmt::format("{} {}", call, steps)) >> 12));
}

}  // namespace

CollectiveMonitor::CollectiveMonitor(Backend& backend)
    : backend_(backend), store_(dynamic_cast<PositionStore*>(&backend)) {
  if (store_ != nullptr) watchdog_ = std::jthread([this](const std::stop_token& stop) { watch(stop); });
}

void CollectiveMonitor::rendezvous(const std::vector<ConfigEntry>& entries) {
  begin_generation();
  MutexLock lock(mutex_);
  wait_ = {Kind::start, "initialization", 0, monotonic_seconds()};
  lock.unlock();
  backend_.rendezvous(entries);
  lock.lock();
  wait_.reset();
}

void CollectiveMonitor::begin_generation() {
  const MutexLock lock(mutex_);
  throw_if_aborted();
  members_ = backend_.members();
  rank_ = members_[static_cast<std::size_t>(backend_.first_rank())];
  position_ = {static_cast<std::uint32_t>(backend_.generation()), 0, 0, position_.ended};
  publish();
}

void CollectiveMonitor::count_step() {
  const MutexLock lock(mutex_);
  throw_if_aborted();
  ++position_.steps;
  publish();
}

void CollectiveMonitor::expect_all_ranks(const std::string& call, long step, const Sum& sum,
                                         const Limit& limit) {
  MutexLock lock(mutex_);
  throw_if_aborted();
  if (members_.size() == 1) return;
  ++position_.calls;
  publish();
  wait_ = {Kind::call, call, step, monotonic_seconds(), limit};
  const double id = id_of(call, position_.steps);
  call_ids_.assign(members_.size(), 0);
  call_ids_[static_cast<std::size_t>(backend_.first_rank())] = id;
  lock.unlock();
  try {
    sum(call_ids_);
  } catch (...) {
    lock.lock();
    wait_.reset();
    throw_if_aborted();  // the cause, instead of what the interrupted backend reports
    throw;
  }
  lock.lock();
  std::vector<int> elsewhere;
  for (std::size_t k = 0; k < members_.size(); ++k) {
    if (call_ids_[k] != id) elsewhere.push_back(members_[k]);
  }
  if (!elsewhere.empty())
    abort_run(names_of(elsewhere) + " made a different collective call, or made it after another step");
  wait_.reset();
  throw_if_aborted();
}

void CollectiveMonitor::end() {
  const MutexLock lock(mutex_);
  if (std::exchange(position_.ended, true)) return;
  publish();
  wait_ = {Kind::end, "end()", 0, monotonic_seconds()};
}

void CollectiveMonitor::set_blocked(bool blocked) {
  const MutexLock lock(mutex_);
  is_blocked_ = blocked;
}

void CollectiveMonitor::watch(const std::stop_token& stop) {
  std::condition_variable_any timer;
  MutexLock lock(mutex_);
  while (!timer.wait_for(lock, stop, std::chrono::milliseconds(100), [&] { return stop.stop_requested(); })) {
    if (is_blocked_) poll();
  }
}

void CollectiveMonitor::poll() {
  if (members_.empty() || !failure_.empty()) return;
  publish();
  // A check may cost a request to a shared store for each rank, so large jobs check less often.
  const double interval_s = std::max(1.0, static_cast<double>(members_.size()) / 16);
  const double now_s = monotonic_seconds();
  if (wait_ && now_s >= wait_->checked_s + interval_s) check(now_s);
}

void CollectiveMonitor::publish() {
  if (store_ != nullptr) store_->publish_position(position_);
}

// Positions only advance within a generation, so an outdated one can delay an error but never cause one.
void CollectiveMonitor::check(double now_s) {
  std::vector<int> late, ahead, ended;
  std::vector<Position> seen;
  for (const int rank : members_) {
    if (rank == rank_) continue;
    const Position other = seen.emplace_back(store_->position_of(rank));
    switch (wait_->kind) {
      case Kind::start:  // `ended` is left over from an earlier run over the same connections
        if (other.generation == 0 || other.ended) late.push_back(rank);
        break;
      case Kind::end:
        if (!other.ended) late.push_back(rank);
        break;
      case Kind::call:
        if (other.generation != position_.generation) {
          late.push_back(rank);
        } else if (other.calls < position_.calls) {
          (other.steps > position_.steps ? ahead : other.ended ? ended : late).push_back(rank);
        }
    }
  }
  wait_->checked_s = now_s;
  // With uneven data, end() waits for as long as other ranks keep training.
  const std::vector<Position> before = std::exchange(wait_->seen, seen);
  const bool is_limited = wait_->limit.timeout_s > 0;
  if ((wait_->kind == Kind::end || is_limited) && !before.empty() && before != seen) wait_->since_s = now_s;
  if (is_limited && now_s - wait_->since_s > wait_->limit.timeout_s) return abort_run("");

  std::string reason;
  if (!ahead.empty()) reason = names_of(ahead) + " continued training without calling it";
  if (!ended.empty())
    reason += (ahead.empty() ? "" : ", and ") + names_of(ended) + " reached end() without calling it";
  if (!reason.empty()) return abort_run(reason);
  if (!late.empty()) warn_if_overdue(late, now_s - wait_->since_s);
}

// Each warning doubles the delay of the next one for that call, so a recurring wait does not flood the log.
void CollectiveMonitor::warn_if_overdue(const std::vector<int>& late, double waited_s) {
  int& count = warnings_[wait_->call];
  if (waited_s < std::ldexp(first_warning_s, count)) return;
  ++count;
  std::string call = wait_->call;
  const char* advice = "Every rank must start the session.";
  if (wait_->kind == Kind::call) {
    call += fmt::format(" after step {}", wait_->step);
    advice = "Every rank must make this call after the same step.";
  } else if (wait_->kind == Kind::end) {
    advice = "No rank has made a step in that time. Every rank must call end() or exit.";
  }
  const std::string text =
      fmt::format("tacit: warning: rank {}: {} has waited {:.0f} s for {} and keeps waiting. {}\n", rank_,
                  call, waited_s, names_of(late), advice);
  std::fputs(text.c_str(), stderr);
}

void CollectiveMonitor::abort_run(const std::string& reason) {
  if (!failure_.empty()) return;
  failure_ =
      !wait_->limit.message.empty()
          ? wait_->limit.message
          : fmt::format(
                "{} after step {} on rank {} cannot complete: {}. Call it on all ranks after the same step. "
                "To save or evaluate on one rank only, call end() on all ranks first: they then hold the "
                "same model",
                wait_->call, wait_->step, rank_, reason);
  backend_.interrupt(failure_);
}

void CollectiveMonitor::throw_if_aborted() const {
  if (!failure_.empty()) throw RuntimeError(failure_, ErrorKind::other);
}

}  // namespace tacit
