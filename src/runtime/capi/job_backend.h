// The backend of some ranks of a tacit_job.
#pragma once

#include <atomic>

#include "capi/callback_backend.h"
#include "capi/socket_network.h"

namespace tacit {

// Some ranks of a job that communicate with each other. The job must outlive the group's backends.
struct JobGroup {
  tcp::Job* job;
  int own_rank;
  std::vector<int> ranks;  // by member id
  std::string name;        // equal on these ranks, and unique in the job
};

// Connects the group's ranks that are members of the job. If that may shrink, all of them get
// MembershipChanged from the same wait, which is their first for a round without a commit.
class JobBackend final : public CallbackBackend, private Commits {
 public:
  JobBackend(JobGroup group, double timeout_s);
  ~JobBackend() override;

  std::vector<int> members() const override { return members_; }
  long generation() const override { return 1 + job_generation_ - first_generation_; }
  void interrupt(const std::string& reason) override;
  // After MembershipChanged, makes the latest generation the first of a new run.
  void restart();
  // Makes all transfers fail, without a message to the other ranks.
  void shut_down() { sockets_->shut_down(); }

 private:
  [[nodiscard]] bool is_outdated() const { return group_.job->latest_generation().number != job_generation_; }
  // Returns the reason for the generation.
  std::string join_latest_generation();
  std::string change_membership(std::unique_ptr<NodeState> program) override;
  void vote(const std::string& round, double timeout_s) override {
    group_.job->vote(vote_for(round, timeout_s));
  }
  void await_commit(const std::string& round) override;
  void await_transfers(const std::function<void()>& wait, const std::function<int()>& late_node) override;
  [[nodiscard]] tcp::Outcome await_outcome(const std::string& round);
  [[nodiscard]] tcp::Vote vote_for(const std::string& round, double timeout_s = 0) const;

  const JobGroup group_;
  std::optional<SocketNetwork> sockets_;
  std::vector<int> members_, member_ranks_;
  std::uint32_t job_generation_ = 0, first_generation_ = 0;
  std::atomic<bool> is_interrupted_ = false;
};

// Calls `start` with a new backend, and again whenever it throws MembershipChanged.
void with_survivors(const JobGroup& group, double timeout_s,
                    const std::function<void(const std::shared_ptr<JobBackend>&)>& start);

}  // namespace tacit
