#include "capi/job_backend.h"

#include "base/error.h"
#include "base/system.h"

namespace tacit {

JobBackend::JobBackend(JobGroup group, double timeout_s)
    : CallbackBackend(timeout_s), group_(std::move(group)) {
  if (group_.job->may_shrink()) {
    context_.elastic = true;
    context_.commits = this;
    context_.poll = [this] {
      poll();
      if (is_outdated()) throw MembershipChanged();
    };
  }
  join_latest_generation();
  first_generation_ = job_generation_;
}

// A lost rank would not answer the goodbye.
JobBackend::~JobBackend() {
  if (is_outdated()) shut_down();
  disconnect();
}

void JobBackend::restart() {
  if (is_outdated()) change_membership(nullptr);
  first_generation_ = job_generation_;
}

std::string JobBackend::join_latest_generation() {
  const tcp::Generation latest = group_.job->latest_generation();
  job_generation_ = latest.number;
  members_.clear();
  member_ranks_.clear();
  for (int id = 0; const int rank : group_.ranks) {
    if (std::ranges::count(latest.members, rank) > 0) {
      members_.push_back(id);
      member_ranks_.push_back(rank);
    }
    ++id;
  }
  sockets_.emplace(*group_.job, group_.own_rank, member_ranks_,
                   fmt::format("{} {}", group_.name, latest.number));
  connect(sockets_->callbacks(), members_);
  return latest.reason;
}

std::string JobBackend::change_membership(std::unique_ptr<NodeState> program) {
  shut_down();
  drop_engine(std::move(program), true);
  disconnect();
  return join_latest_generation();
}

void JobBackend::interrupt(const std::string& reason) {
  is_interrupted_ = true;
  CallbackBackend::interrupt(reason);
}

void JobBackend::await_commit(const std::string& round) {
  if (await_outcome(round) == tcp::Outcome::aborted) throw MembershipChanged();
}

void JobBackend::await_transfers(const std::function<void()>& wait, const std::function<int()>& late_node) {
  try {
    wait();
  } catch (const MembershipChanged&) {  // NOLINT(bugprone-empty-catch): the round may have its commit
  } catch (const Error& error) {
    const bool is_remote = error.kind() == ErrorKind::peer_lost || error.kind() == ErrorKind::timeout;
    const int node = failed_rank() >= 0 ? failed_rank() : late_node();
    if (!is_remote || is_interrupted_ || node < 0) throw;
    const auto id = static_cast<std::size_t>(members_[static_cast<std::size_t>(node)]);
    const char* const reason = error.kind() == ErrorKind::timeout ? "a round has timed out waiting for it"
                                                                  : "its connection for rounds has failed";
    group_.job->report(group_.ranks[id], job_generation_, reason, error.kind());
    (void)await_outcome("");  // no round has this name, so the next generation ends the wait
  }
}

// Needs no timeout, because the coordinator applies that of the vote.
tcp::Outcome JobBackend::await_outcome(const std::string& round) {
  tcp::Outcome outcome = tcp::Outcome::pending;
  const auto poll_caller = [this] {
    poll();
    if (is_interrupted_) fail<ErrorKind::peer_lost>("the wait for a round has been interrupted");
  };
  wait_and_poll(forever_s, poll_caller, [&, vote = vote_for(round)](double seconds) {
    outcome = group_.job->await_outcome(vote, seconds);
    return outcome != tcp::Outcome::pending;
  });
  return outcome;
}

tcp::Vote JobBackend::vote_for(const std::string& round, double timeout_s) const {
  return tcp::make_vote(fmt::format("{} {}", group_.name, round), job_generation_, member_ranks_, timeout_s);
}

void with_survivors(const JobGroup& group, double timeout_s,
                    const std::function<void(const std::shared_ptr<JobBackend>&)>& start) {
  const auto backend = std::make_shared<JobBackend>(group, timeout_s);
  for (;;) {
    try {
      return start(backend);
    } catch (const MembershipChanged&) {
      backend->restart();
    }
  }
}

}  // namespace tacit
